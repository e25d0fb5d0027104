"""Seeds the random number generators that would otherwise take the system's entropy. Importable without torch."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable, Collection
from types import FrameType, ModuleType
from typing import Any

from slurm_ft.train.patches.compiler import never_compile
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import replace


def seed_new_python_generators(choose: Callable[[FrameType], int | None]) -> None:
    """Seeds each `random.Random()` with `choose(caller)`, unless that returns None."""
    original = random.Random.__init__

    def initialize(self: random.Random, x: Any = None) -> None:
        is_unseeded = x is None and type(self) is random.Random
        original(self, choose(sys._getframe(1)) if is_unseeded else x)

    never_compile(initialize)
    replace("python_seeds", random.Random, "__init__", initialize)


def seed_new_numpy_generators(numpy_random: ModuleType, choose: Callable[[FrameType], int | None]) -> None:
    """Does the same for `default_rng()`, `RandomState()` and all else that creates a `SeedSequence()`."""
    module = getattr(numpy_random, "bit_generator", None)
    original = getattr(module, "randbits", None)
    if original is None:
        return

    def randbits(count: int) -> Any:
        seed = choose(sys._getframe(1))  # NumPy's compiled functions have no frames
        return original(count) if seed is None else random.Random(seed).getrandbits(count)

    never_compile(randbits)
    replace("numpy_seeds", module, "randbits", randbits)


def seed_numpy(numpy_random: ModuleType, seed: int) -> None:
    """Gives the global generator a state of the form that it has without a seed.

    After `seed()` with an array, the word from which datasets takes the seed of a split would be a constant.
    """
    numpy_random.set_state(numpy_random.MT19937(seed).state)


@applying("torch_seed")
def seed_cpu(torch: ModuleType, seed: int) -> None:
    """Unlike torch.manual_seed, this leaves the GPUs to `seed_gpus`."""
    torch.default_generator.manual_seed(seed)


@applying("gpu_seeds")
def seed_gpus(torch: ModuleType, seed: int) -> None:
    """Seeds the default generators when the GPUs are initialized, ahead of all that the program asks for.

    torch would run a queued `manual_seed_all` last, and so undo an early `set_rng_state`.
    """
    pid = os.getpid()

    def apply() -> None:
        if os.getpid() == pid:
            for index, generator in enumerate(torch.cuda.default_generators):
                generator.manual_seed(seed ^ index)

    torch.cuda._lazy_call(apply)


def states() -> dict[str, Any]:
    """Returns the states of the global generators on the CPU, by library."""
    found: dict[str, Any] = {"random": random.getstate()}
    if numpy_random := sys.modules.get("numpy.random"):
        _, keys, *rest = numpy_random.get_state()
        found["numpy"] = keys.tolist(), rest
    if torch := sys.modules.get("torch"):
        found["torch"] = torch.get_rng_state().tolist()
    return found


def reseed(libraries: Collection[str]) -> None:
    """Seeds the global generators of these libraries with the system's entropy."""
    if "random" in libraries:
        random.seed()
    if "numpy" in libraries:
        seed_numpy(sys.modules["numpy.random"], random.SystemRandom().getrandbits(128))
    if "torch" in libraries:
        sys.modules["torch"].seed()
