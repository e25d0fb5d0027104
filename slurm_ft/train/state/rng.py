"""Saves and restores the states of the random number generators."""

from __future__ import annotations

import array
import random
import sys
from typing import Any

import torch

from slurm_ft.train.state.shards import State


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
        states["cuda"] = torch.cuda.get_rng_state().numpy().tobytes()
    return states


def load_random_states(states: State) -> None:
    version, internal, gauss = states["python"]
    random.setstate((version, tuple(array.array("I", internal)), gauss))
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(torch.frombuffer(bytearray(states["cuda"]), dtype=torch.uint8))
    torch.set_rng_state(torch.frombuffer(bytearray(states["torch"]), dtype=torch.uint8))
    if "numpy" in states:
        import numpy

        kind, keys, *rest = states["numpy"]
        state: Any = (kind, numpy.frombuffer(keys, dtype=numpy.uint32), *rest)
        numpy.random.set_state(state)
