"""Seeds, saves and restores the random number generators."""

from __future__ import annotations

import array
import hashlib
import json
import random
import sys
from typing import Any

import torch

from slurm_ft.train.runtime import gpu
from slurm_ft.train.state.shards import State


class GeneratorState:
    """Gives a `random.Random`, or a NumPy `Generator` or `RandomState`, the methods that `extra` needs."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator

    def state_dict(self) -> State:
        generator = self._generator
        if isinstance(generator, random.Random):
            state = generator.getstate()
        elif hasattr(generator, "bit_generator"):
            state = generator.bit_generator.state
        else:
            state = generator.get_state(legacy=False)
        return {"state": json.dumps(state, default=lambda keys: keys.tolist())}  # it has integers of 128 bits

    def load_state_dict(self, state_dict: State) -> None:
        generator = self._generator
        state = json.loads(state_dict["state"])
        if isinstance(generator, random.Random):
            version, internal, gauss = state
            generator.setstate((version, tuple(internal), gauss))
        elif hasattr(generator, "bit_generator"):
            generator.bit_generator.state = state
        else:
            generator.set_state(state)


def as_stateful(part: Any) -> Any:
    """Returns a GeneratorState for a generator, and any other object as it is."""
    numpy_random = sys.modules.get("numpy.random")
    kinds = (random.Random, numpy_random.Generator, numpy_random.RandomState) if numpy_random else (random.Random,)
    return GeneratorState(part) if isinstance(part, kinds) else part


def random_states() -> State:
    """Returns the RNG states of Python, torch's CPU, and, if they are in use, numpy and this rank's GPU."""
    version, internal, gauss = random.getstate()
    states: State = {
        "python": [version, array.array("I", internal).tobytes(), gauss],
        "torch": torch.get_rng_state().numpy().tobytes(),
    }
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        kind, keys, *rest = numpy.random.get_state()
        states["numpy"] = [kind, keys.tobytes(), *rest]
    if torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state(gpu.device()).numpy().tobytes()
    return states


def load_random_states(states: State) -> None:
    version, internal, gauss = states["python"]
    random.setstate((version, tuple(array.array("I", internal)), gauss))
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(torch.frombuffer(bytearray(states["cuda"]), dtype=torch.uint8), gpu.device())
    torch.set_rng_state(torch.frombuffer(bytearray(states["torch"]), dtype=torch.uint8))
    if "numpy" in states:
        import numpy

        kind, keys, *rest = states["numpy"]
        state: Any = (kind, numpy.frombuffer(keys, dtype=numpy.uint32), *rest)
        numpy.random.set_state(state)


def seed_all(*key: object, device: torch.device | None = None) -> None:
    """Seeds the generators of Python, numpy, torch's CPU and the current accelerator from `key`."""
    seed = int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=7).digest(), "little")
    random.seed(seed)
    torch.default_generator.manual_seed(seed)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(seed % 2**32)
    if device is not None and device.type != "cpu":
        runtime = torch.get_device_module(device)
        with runtime.device(device):
            runtime.manual_seed(seed)
