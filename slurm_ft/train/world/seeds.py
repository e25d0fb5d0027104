"""Seeds the generators that a program leaves unseeded, so that a restart draws the same split and the same weights.

All seeds derive from the run's seed, and differ between ranks and between the processes of a command. A restart
repeats them only if slurm-ft restores the state, which includes the generators. A program that resumes by itself would
otherwise train on the same random data again.

`default_rng()`, `RandomState()` and the program's own `random.Random()` repeat if they are created before the first
update or after a training. `secrets`, `uuid`, `tempfile`, `os.urandom`, `torch.seed()` and new generators in forked
workers never repeat. All ranks of any program share one PYTHONHASHSEED, unless the user sets it.

If a script skips a finished training, the next training gets the random numbers of the skipped training. If that would
give it the same initial weights, the replica restarts with new seeds. If the interrupted training gets other random
numbers, and its data has changed or cannot be compared, the run stops. Only `--force-resume` overrides that.
"""

from __future__ import annotations

import os
import pickle
import random
import re
import sys
import zlib
from collections import Counter
from collections.abc import Sequence
from types import FrameType, ModuleType

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import generators
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import automatic
from slurm_ft.train.world import phase
from slurm_ft.train.world.identity import digest
from slurm_ft.train.world.locations import is_installed
from slurm_ft.train.world.processes import Process, ProcessLog, read_script

EXPECTED = "expected"
"""The program uses an interface through which slurm-ft restores the state. If it trains, that will be observed."""
UPDATED = "updated"
RESTORED = "restored"
SPENT = "spent"
FRAMEWORKS = ("transformers.trainer", "lightning.pytorch", "pytorch_lightning")
USES_FRAMEWORK = re.compile(r"(?s)\b(transformers|trl|lightning|pytorch_lightning)\b.*Trainer\b")
USES_KEEP = re.compile(r"(?s)\bslurm_ft\b.*\bkeep\(")

_log: ProcessLog | None = None
_generator_counts: Counter[tuple[str, str]] = Counter()
_own_generators: set[str] = set()
"""The places at which the user's code has created generators without a seed."""


def restores_state() -> None:
    """Declares that slurm-ft restores this process's state, with its generators. Later attempts get the same seeds."""
    if _log is not None:
        _log.mark(RESTORED)


def process_seed() -> str:
    """Returns the seed from which this process's default seeds derive, or "" if it has none."""
    return _log.this.seed if _log is not None else ""


def is_default(torch_seed: int) -> bool:
    """Returns whether this is the seed that torch has got from slurm-ft, and not from the program."""
    return bool(process_seed()) and torch_seed == _number("torch")


def renew() -> None:
    """Gives this process new seeds in the next attempt."""
    if _log is not None:
        _log.mark(SPENT)


def restored_nothing(step: int) -> None:
    """Declares that slurm-ft had no state to restore, and that the script begins at `step` by its own means.

    If an unseeded script has loaded a checkpoint without its generators, they get new seeds.
    """
    if _log is None or not _log.this.seed:
        return
    marks = {name: f"{name}:{zlib.crc32(pickle.dumps(state))}" for name, state in generators.states().items()}
    if step <= 0:
        for mark in marks.values():
            _log.mark(mark)
        return
    at_step_zero = {mark for process in _log.earlier if process.seed == _log.this.seed for mark in process.marks}
    if is_default(sys.modules["torch"].initial_seed()):
        generators.reseed([name for name, mark in marks.items() if mark in at_step_zero])


def warn_of_own_generators() -> None:
    """Warns that the program's own generators start over. Call it after a resume that has restored none of them."""
    if _own_generators and _log is not None and RESTORED in _log.this.marks:
        warn(
            "own_generators",
            f"the generator created at {min(_own_generators)} has the first attempt's seed and starts over. If the "
            "training steps use it, they repeat its numbers: list it in keep(extra=...)",
        )


def install(log: ProcessLog, command: Sequence[str]) -> None:
    """Chooses this process's seed, and seeds each library when it is imported."""
    global _log
    this = log.this
    predecessor = log.predecessor()
    if predecessor is None:
        this.seed = digest(os.environ[env.SEED], log.rank, this.identity)
    elif _is_repeatable(predecessor, log.earlier):
        this.seed = predecessor.seed
    else:
        this.seed = os.urandom(16).hex()
    log.update(identity=this.identity, seed=this.seed)
    _log = log
    _observe(log, command)
    random.seed(_number("random"))
    generators.seed_new_python_generators(lambda caller: None if _is_library(caller) else _next_seed(caller))
    after_import("numpy.random", _seed_numpy)
    after_import("torch", _seed_torch)
    os.register_at_fork(after_in_child=_forget)


def _is_repeatable(predecessor: Process, earlier: Sequence[Process]) -> bool:
    """Returns whether a process may start with its predecessor's seed."""
    marks = {mark for process in earlier if process.seed == predecessor.seed for mark in process.marks}
    if SPENT in marks:
        return False
    if RESTORED in marks:
        return True
    if UPDATED in marks:  # it has trained, and it resumes by itself if at all
        return False
    # It has died in start-up, perhaps with half of a split on disk. Or it has prepared a later process's training.
    attempts_so_far = set()
    for process in earlier:
        if process.seed == predecessor.seed:
            attempts_so_far.add(process.attempt)
        if process.attempt in attempts_so_far and _is_protected(process):
            return True
    return False


def _is_protected(process: Process) -> bool:
    """Returns whether slurm-ft restores a process's state, or is expected to once it trains."""
    if RESTORED in process.marks:
        return True
    return EXPECTED in process.marks and UPDATED not in process.marks


def _observe(log: ProcessLog, command: Sequence[str]) -> None:
    """Marks this process when it trains, and if it uses an interface through which slurm-ft restores the state."""
    phase.first_update.subscribe(lambda: log.mark(UPDATED))
    source = read_script(command[0])
    uses_keep = USES_KEEP.search(source) is not None
    if uses_keep:
        log.mark(EXPECTED)
    if not automatic.enabled():
        return
    if not uses_keep and USES_FRAMEWORK.search(source):
        log.mark(EXPECTED)
    for name in FRAMEWORKS:
        after_import(name, lambda module: log.mark(EXPECTED))


def _forget() -> None:
    """Leaves a forked child, such as a data loader worker, as random as it is without slurm-ft."""
    global _log
    _log = None


def _number(*names: object) -> int:
    assert _log is not None
    return int(digest(_log.this.seed, *names), 16) >> 65  # torch takes 64 bits, and programs store them as int64


def _seed_numpy(module: ModuleType) -> None:
    if _log is not None:
        generators.seed_numpy(module, _number("numpy"))
        generators.seed_new_numpy_generators(module, _next_seed)


def _seed_torch(torch: ModuleType) -> None:
    if _log is not None:
        generators.seed_cpu(torch, _number("torch"))
        generators.seed_gpus(torch, _number("gpu"))


def _is_library(caller: FrameType) -> bool:
    """Returns whether the calling code belongs to Python or to an installed package.

    Libraries use a `random.Random()` of their own for names that must be new, as tempfile and datasets do.
    """
    return is_installed(caller.f_code.co_filename)


def _next_seed(caller: FrameType) -> int | None:
    """Returns the seed of a generator that `caller` creates without one, or None for the system's entropy.

    A restart does not repeat the steps, so generators that they create must not repeat either. Each function has its
    own sequence, so that code which a restart skips does not shift the seeds of other code.
    """
    if _log is None or phase.is_training:
        return None
    if not _is_library(caller):
        _own_generators.add(f"{caller.f_code.co_filename}:{caller.f_lineno}")
    function = (caller.f_globals.get("__name__", ""), caller.f_code.co_name)
    _generator_counts[function] += 1
    return _number(*function, _generator_counts[function])
