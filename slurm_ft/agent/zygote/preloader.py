"""Imports modules in the zygote, checks that it may still fork, and resets their per-process state in each rank.

The agent sends a list of steps (preload.py):

    MODULE          import MODULE
    MODULE:NAME     from MODULE import NAME, which loads the lazy names of packages such as transformers
    NAME=VALUE      the program has set this variable before the following imports
    NAME?=VALUE     the same, unless it was already set
    ?NAME           the same, with an unknown value: the following imports must not read it
    ?               the program has seeded `random`: the following imports must not draw from it
    [FIRST, LAST]   in JSON: the sys.path of a mesh's client, in which the following imports search

The zygote runs this module in the program's Python, so it needs only the standard library.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import random
import re
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Any

from slurm_ft.agent.zygote import gpu_queries
from slurm_ft.train.patches import environ as environ_patches
from slurm_ft.util import procfs, search_path

SEEDED = "?"

RANK_VARIABLES = re.compile(
    r"((LOCAL|GROUP|NODE|ROLE)_)?RANK|MASTER_(ADDR|PORT)|REPLICA_GROUP_ID|WANDB_(RUN_ID|NAME)"
    r"|TORCHELASTIC_(RESTART_COUNT|RUN_ID|ERROR_FILE)|SLURM_(PROCID|LOCALID|NODEID|GTIDS|\w*NODELIST)"
    r"|SLURM_FT_(REPLICA|ATTEMPT|SUBMISSION)"
)
"""Variables whose values in the zygote are not those of its ranks."""

RANK_ZERO_MODULES = {
    "lightning.fabric.utilities.rank_zero": "RANK",
    "lightning_fabric.utilities.rank_zero": "RANK",
    "torchmetrics.utilities.prints": "LOCAL_RANK",
}
"""Modules that copy a variable to `rank_zero_only.rank` on import. Each rank sets that again."""

COMPUTE_DEVICES = ("/dev/kfd", "/dev/nvidia-uvm")
"""The GPU runtimes keep these open. /dev/nvidiactl is also opened to count GPUs, which is safe."""

variables_read: set[str] = set()
_unseeded: list[random.Random] = []


class UnsafeImport(Exception):
    """Step `index` has left this process in a state that ranks must not inherit."""

    def __init__(self, index: int, reason: str) -> None:
        super().__init__(reason)
        self.index = index

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.index, str(self)), vars(self)


def preload(steps: Sequence[str], rejected: Sequence[int]) -> None:
    """Runs the steps, or raises UnsafeImport. `rejected` has the indexes that raised it in earlier tries."""
    gc.disable()  # Collections find almost nothing here, and cost a tenth of the time that importing torch takes.
    unknown: set[str] = set()  # the steps `?NAME` and `?` so far
    replaced: dict[str, str | None] = {}  # the earlier values of the variables that steps have set
    for index, step in enumerate(steps):
        if step.startswith("["):
            search_path.adopt(*json.loads(step))
        elif "=" in step:
            _set_variable(step, replaced)
        elif step.startswith("?"):
            unknown.add(step)
        elif _worth_trying(steps, index, rejected):
            hazard = _import(step, unknown)
            if hazard is not None:
                raise UnsafeImport(index, f"importing {step.replace(':', '.')} {hazard}")
    for name, original in replaced.items():  # the program sets them itself
        os.environ.pop(name, None)
        if original is not None:
            os.environ[name] = original
    gc.collect()
    gc.freeze()  # a collection would write to the shared pages and force each rank to copy them
    gc.enable()


def _set_variable(step: str, replaced: dict[str, str | None]) -> None:
    """Runs a step `NAME=VALUE` or `NAME?=VALUE`, and notes the variable's first value in `replaced`."""
    name, _, value = step.partition("=")
    is_default = name.endswith("?")
    variable = name.removesuffix("?")
    replaced.setdefault(variable, os.environ.get(variable))
    if is_default:
        os.environ.setdefault(variable, value)
    else:
        os.environ[variable] = value


def _worth_trying(steps: Sequence[str], index: int, rejected: Sequence[int]) -> bool:
    """Returns whether to run an import step.

    After an unsafe import only torch is tried: other packages tend to share the cause, and each try is slow.
    """
    unsafe = [steps[other] for other in rejected if other <= index]
    if not unsafe:
        return True
    torch_was_unsafe = any(map(_is_torch, unsafe))
    return _is_torch(steps[index]) and not torch_was_unsafe


def _is_torch(step: str) -> bool:
    return re.match(r"torch\b", step) is not None


def _import(step: str, unknown: set[str]) -> str | None:
    """Runs an import step. Returns why forking is no longer safe, or None."""
    module, _, name = step.partition(":")
    count = len(sys.modules)
    threads = set(threading.enumerate())
    state = random.getstate()
    with _observe() as reads, gpu_queries.answered():
        try:
            __import__(module, fromlist=[name] if name else [])
        except ModuleNotFoundError:
            pass  # the import is optional, or the program will report it
        except Exception as error:
            print(f"slurm-ft zygote: cannot preload {step}: {error}", file=sys.stderr)
    variables_read.update(variable for variable, _ in reads)
    for variable, reader in reads:
        if f"?{variable}" in unknown:
            return f"reads {variable} (in {reader}), which the program sets first"
        if RANK_VARIABLES.fullmatch(variable) and reader not in RANK_ZERO_MODULES:
            return f"reads {variable} (in {reader}), which differs between ranks"
    if SEEDED in unknown and random.getstate() != state:
        return "draws random numbers after the program has set a seed"
    if started := set(threading.enumerate()) - threads:
        return f"starts a thread ({started.pop().name})"
    if gpu_queries.is_answer_kept():
        return "keeps the properties of a GPU"
    has_loaded_modules = len(sys.modules) != count
    if has_loaded_modules and _gpu_initialized():
        return "initializes a GPU"
    return None


@contextlib.contextmanager
def _observe() -> Iterator[list[tuple[str, str]]]:
    """Yields a list of (variable, module that has read it), and collects generators that are created without a seed."""
    reads: list[tuple[str, str]] = []
    generator: Any = random.Random
    initialize = generator.__init__

    def record_read(name: str) -> None:
        frame = sys._getframe()
        while frame.f_code.co_name != "<module>" and frame.f_back is not None:
            frame = frame.f_back
        reads.append((name, frame.f_globals.get("__name__", "")))

    def record_generator(self: random.Random, x: Any = None) -> None:
        initialize(self, x)
        if x is None:
            _unseeded.append(self)

    environ_patches.before_read.subscribe(record_read)
    generator.__init__ = record_generator
    try:
        yield reads
    finally:
        environ_patches.unsubscribe(record_read)
        generator.__init__ = initialize


def _gpu_initialized() -> bool:
    if any(target in COMPUTE_DEVICES for target in procfs.descriptors().values()):
        return True
    version = sys.modules.get("torch.version")
    if not (getattr(version, "cuda", None) or getattr(version, "hip", None)):
        return False
    # is_initialized() misses calls that only start the driver. torch reveals those only in a child.
    pid = os.fork()
    if not pid:
        try:
            os._exit(int(sys.modules["torch.cuda"]._is_in_bad_fork()))
        finally:
            os._exit(1)
    return os.waitpid(pid, 0)[1] != 0


def reset_after_fork() -> None:
    """Gives preloaded modules the seeds and the rank that they would have in a fresh interpreter."""
    random.seed()
    for generator in _unseeded:  # datasets, for one, names cache files with its own generator
        generator.seed()
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch_random := sys.modules.get("torch.random"):
        torch_random.default_generator.seed()  # torch.seed() would also queue calls for the GPUs
    for name, variable in RANK_ZERO_MODULES.items():
        if decorator := getattr(sys.modules.get(name), "rank_zero_only", None):
            decorator.rank = int(os.environ.get(variable, "0"))
