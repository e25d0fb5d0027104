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

An unseeded ensemble in a shell loop can still get two equal members after a restart, with a warning and exit code 0.
"""

from __future__ import annotations

import os
import pickle
import random
import re
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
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

# The marks that a process leaves in its log
EXPECTED = "expected"
"""The program uses an interface through which slurm-ft restores the state. If it trains, that will be observed."""
UPDATED = "updated"
"""It has made an optimizer step."""
RESTORED = "restored"
"""slurm-ft restores its state, with the generators."""
SPENT = "spent"
"""It has asked for new seeds."""

FRAMEWORKS = ("transformers.trainer", "lightning.pytorch", "pytorch_lightning")
USES_FRAMEWORK = re.compile(r"(?s)\b(transformers|trl|lightning|pytorch_lightning)\b.*Trainer\b")
USES_KEEP = re.compile(r"(?s)\bslurm_ft\b.*\bkeep\(")


class _Seeder:
    """Derives the seeds of one process from the seed in its log."""

    def __init__(self, log: ProcessLog) -> None:
        self.log = log
        self._generator_counts: Counter[tuple[str, str]] = Counter()  # by module and function
        self._own_generators: set[str] = set()  # the places at which the user's code has created them without a seed

    @property
    def seed(self) -> str:
        return self.log.this.seed

    def derive(self, *names: object) -> int:
        """Returns the seed for the generator with these names."""
        return int(digest(self.seed, *names), 16) >> 65  # torch takes 64 bits, and programs store them as int64

    def next_seed(self, caller: FrameType) -> int:
        """Counts a generator that `caller` creates without a seed, and returns a seed for it.

        Each function has its own sequence, so that code which a restart skips does not shift the seeds of other code.
        """
        if not _is_library(caller):
            self._own_generators.add(f"{caller.f_code.co_filename}:{caller.f_lineno}")
        function = (caller.f_globals.get("__name__", ""), caller.f_code.co_name)
        self._generator_counts[function] += 1
        return self.derive(*function, self._generator_counts[function])

    def record_step_zero(self) -> None:
        """Logs the generators' states, so that a later attempt can tell whether its script has restored them."""
        for fingerprint in _fingerprints().values():
            self.log.mark(fingerprint)

    def reseed_unrestored(self) -> None:
        """Reseeds the generators that are as an earlier attempt had them at step 0, unless the script seeds torch."""
        fingerprints = _fingerprints()
        at_step_zero = _marks_of(self.seed, self.log.earlier)
        if is_default(sys.modules["torch"].initial_seed()):
            generators.reseed([name for name, fingerprint in fingerprints.items() if fingerprint in at_step_zero])

    def warn_of_own_generators(self) -> None:
        if self._own_generators and RESTORED in self.log.this.marks:
            warn(
                "own_generators",
                f"the generator created at {min(self._own_generators)} has the first attempt's seed and starts over. "
                "If the training steps use it, they repeat its numbers: list it in keep(extra=...)",
            )


_seeder: _Seeder | None = None
"""None if slurm-ft does not seed this process. The functions below then leave it as it is."""


def install(log: ProcessLog, command: Sequence[str]) -> None:
    """Chooses this process's seed, and seeds each library when it is imported."""
    global _seeder
    log.this.seed = _choose_seed(log)
    log.update(identity=log.this.identity, seed=log.this.seed)
    _seeder = _Seeder(log)
    phase.first_update.subscribe(lambda: log.mark(UPDATED))
    _watch_for_restore(command[0], lambda: log.mark(EXPECTED))
    random.seed(_seeder.derive("random"))
    generators.seed_new_python_generators(lambda caller: None if _is_library(caller) else _next_seed(caller))
    after_import("numpy.random", _seed_numpy)
    after_import("torch", _seed_torch)
    os.register_at_fork(after_in_child=_forget)


def _choose_seed(log: ProcessLog) -> str:
    predecessor = log.predecessor()
    if predecessor is None:
        return digest(os.environ[env.SEED], log.rank, log.this.identity)
    if is_repeatable(predecessor.seed, log.earlier):
        return predecessor.seed
    return os.urandom(16).hex()


# What the trainers ask and declare


def process_seed() -> str:
    """Returns the seed from which this process's default seeds derive, or "" if it has none."""
    return _seeder.seed if _seeder is not None else ""


def is_default(torch_seed: int) -> bool:
    """Returns whether this is the seed that torch has got from slurm-ft, and not from the program."""
    if _seeder is None or not _seeder.seed:
        return False
    return torch_seed == _seeder.derive("torch")


def restores_state() -> None:
    """Declares that slurm-ft restores this process's state, with its generators. Later attempts get the same seeds."""
    if _seeder is not None:
        _seeder.log.mark(RESTORED)


def renew() -> None:
    """Gives this process new seeds in the next attempt."""
    if _seeder is not None:
        _seeder.log.mark(SPENT)


def restored_nothing(step: int) -> None:
    """Declares that slurm-ft had no state to restore, and that the script begins at `step` by its own means.

    If an unseeded script has loaded a checkpoint without its generators, they get new seeds.
    """
    if _seeder is None or not _seeder.seed:
        return
    if step <= 0:
        _seeder.record_step_zero()
    else:
        _seeder.reseed_unrestored()


def warn_of_own_generators() -> None:
    """Warns that the program's own generators start over. Call it after a resume that has restored none of them."""
    if _seeder is not None:
        _seeder.warn_of_own_generators()


# The hooks, which a forked child inherits


def _forget() -> None:
    """Leaves a forked child, such as a data loader worker, as random as it is without slurm-ft."""
    global _seeder
    _seeder = None


def _seed_numpy(module: ModuleType) -> None:
    if _seeder is not None:
        generators.seed_numpy(module, _seeder.derive("numpy"))
        generators.seed_new_numpy_generators(module, _next_seed)


def _seed_torch(torch: ModuleType) -> None:
    if _seeder is not None:
        generators.seed_cpu(torch, _seeder.derive("torch"))
        generators.seed_gpus(torch, _seeder.derive("gpu"))


def _next_seed(caller: FrameType) -> int | None:
    """Returns the seed of a generator that `caller` creates without one, or None for the system's entropy.

    A restart does not repeat the steps, so generators that they create must not repeat either.
    """
    if _seeder is None or phase.is_training:
        return None
    return _seeder.next_seed(caller)


def _fingerprints() -> dict[str, str]:
    """Returns the marks for the current states of the global generators, by their names."""
    return {name: _fingerprint_mark(name, state) for name, state in generators.states().items()}


def _is_library(caller: FrameType) -> bool:
    """Returns whether the calling code belongs to Python or to an installed package.

    Libraries use a `random.Random()` of their own for names that must be new, as tempfile and datasets do.
    """
    return is_installed(caller.f_code.co_filename)


# Whether a restart repeats a seed


def _fingerprint_mark(generator: str, state: object) -> str:
    """Returns the mark that records a generator's state at step 0. It plays no part in the choice of a seed."""
    return f"{generator}:{zlib.crc32(pickle.dumps(state))}"


def _marks_of(seed: str, earlier: Sequence[Process]) -> set[str]:
    """Returns the marks of all processes that had this seed."""
    return {mark for process in earlier if process.seed == seed for mark in process.marks}


def is_repeatable(seed: str, earlier: Sequence[Process]) -> bool:
    """Returns whether a process may start with its predecessor's seed. `earlier` is in the order of the log.

    The first row that applies to the marks of the processes with that seed decides:

        SPENT       a new seed
        RESTORED    the same seed
        UPDATED     a new seed, because the program has trained, and resumes by itself if at all
        otherwise   the same seed if slurm-ft is to restore such a process, or a later one of the same attempt
    """
    marks = _marks_of(seed, earlier)
    if SPENT in marks:
        return False
    if RESTORED in marks:
        return True
    if UPDATED in marks:
        return False
    # It has died in start-up, perhaps with half of a split on disk. Or it has prepared a later process's training.
    return any(_is_protected(process) for process in _holders_and_followers(seed, earlier))


def _holders_and_followers(seed: str, earlier: Sequence[Process]) -> Iterator[Process]:
    """Yields the processes that had this seed, and those that followed one of them in the same attempt."""
    attempts = set()
    for process in earlier:
        if process.seed == seed:
            attempts.add(process.attempt)
        if process.attempt in attempts:
            yield process


def _is_protected(process: Process) -> bool:
    """Returns whether slurm-ft restores a process's state, or is expected to once it trains."""
    if RESTORED in process.marks:
        return True
    return EXPECTED in process.marks and UPDATED not in process.marks


def _watch_for_restore(script: str, on_expected: Callable[[], None]) -> None:
    """Guesses, before a program trains, whether it uses an interface through which slurm-ft restores the state.

    Calls `on_expected` at each sign: now for the script's source, and later when a framework is imported.
    """
    source = read_script(script)
    uses_keep = USES_KEEP.search(source) is not None
    if uses_keep:
        on_expected()
    if not automatic.enabled():
        return
    if not uses_keep and USES_FRAMEWORK.search(source):
        on_expected()
    for name in FRAMEWORKS:
        after_import(name, lambda module: on_expected())
