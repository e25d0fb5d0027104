"""Observes whether the program knows about replicas, while the run's layout is a guess (core/relaunch.py).

The rank reports once. If that shows the guess to be wrong, it waits: the agent then kills it for the relaunch, or lets
it continue because another rank has confirmed the layout. Like hooks.py, this module needs only the standard library.

Several replicas become one if the program is about to make its first update without a torchft Manager, a read of a
replica variable, or a process group across the replicas. One replica becomes one per node if the program creates a
Manager, or reads such a variable after importing torchft. A relaunch does not count as a failure.

A program that may still create a Manager can warm up for 50 optimizer steps, or until it saves with torch or
safetensors, or finishes. A relaunch repeats these steps, but files that were written in another way remain. Trainer,
Lightning and `keep` are checked at their first step. A program that steps no torch optimizer, or does so only inside
`torch.compile`, keeps the guess.
"""

from __future__ import annotations

import enum
import os
import sys
import threading
from typing import Any, Protocol

from slurm_ft.train.patches import environ as environ_patches
from slurm_ft.train.patches import observer
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import automatic, progress
from slurm_ft.train.runtime.monitors.warm_up import WARM_UP_STEPS
from slurm_ft.train.runtime.program import is_called_by, world_size
from slurm_ft.train.runtime.stopping import ending

REPLICA_VARIABLES = frozenset(
    {"REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS", "SLURM_FT_REPLICA", "SLURM_FT_MIN_REPLICAS", "TORCHFT_LIGHTHOUSE"}
)
FRAMEWORK_LOOPS = ("transformers.trainer", "lightning.pytorch.", "pytorch_lightning.")


def watch(channel: progress.Channel) -> None:
    """Starts to observe the program, if the agent asks for that."""
    check = os.environ.get("SLURM_FT_LAYOUT_CHECK")
    if not check:
        return
    guess = _guess_for(check)
    reporter = _Reporter(channel, waits_after=guess.refuted_by)
    use = _Observer(guess, reporter)
    progress.COMMANDS["proceed"] = lambda command: reporter.proceed()
    environ_patches.before_read.subscribe(use.before_read)
    observer.before_update.subscribe(use.before_update)
    observer.before_save.subscribe(use.before_save)
    ending.succeeded.subscribe(use.before_success)
    after_import("torchft.manager", lambda module: torchft_patches.before_manager_init(module, use.on_torchft))


class _Use(enum.Enum):
    """The verdicts. They repeat `core.relaunch.Use`, which needs a newer Python than a rank may have."""

    TORCHFT = "torchft"
    AWARE = "aware"
    UNAWARE = "unaware"


class _Observations:
    """What the program has done so far."""

    def __init__(self) -> None:
        self.steps = 0
        self.world_size = 1  # at the last step, because the program may destroy its group before it saves or exits
        self.has_read_variable = False


class _Guess(Protocol):
    """The rules for the layout in which the run has started. They have no effects."""

    refuted_by: _Use
    """The verdict that calls for a relaunch."""
    judges_at_exit: bool
    """Whether a program that succeeds within its warm-up has trained."""

    def judge_read(self) -> _Use | None:
        """Returns the verdict on a read of a replica variable, or None if that decides nothing yet."""

    def allows_warm_up(self) -> bool:
        """Returns whether the first steps may pass without a verdict, because a Manager may still follow."""

    def judge_training(self, seen: _Observations) -> _Use:
        """Returns the verdict on a program that trains without a Manager."""


class _StartedAsOne:
    """One replica, which is wrong if the program uses torchft."""

    refuted_by = _Use.TORCHFT
    judges_at_exit = False  # a wrapper's helper must not confirm one replica

    def judge_read(self) -> _Use | None:
        if "torchft" in sys.modules:  # the wrong world size could crash it before it gets to its Manager
            return _Use.TORCHFT
        return None

    def allows_warm_up(self) -> bool:
        return True  # one replica can wait for a Manager at no risk

    def judge_training(self, seen: _Observations) -> _Use:
        return _Use.AWARE if seen.has_read_variable else _Use.UNAWARE


class _StartedAsSeveral:
    """Several replicas, which is wrong if the program trains without knowing of them."""

    refuted_by = _Use.UNAWARE
    judges_at_exit = True

    def __init__(self, expects_torchft: bool) -> None:
        self._expects_torchft = expects_torchft

    def judge_read(self) -> _Use | None:
        return _Use.AWARE

    def allows_warm_up(self) -> bool:
        return self._expects_torchft or "torchft" in sys.modules

    def judge_training(self, seen: _Observations) -> _Use:
        spans_replicas = seen.world_size > automatic.replica_size
        return _Use.AWARE if seen.has_read_variable or spans_replicas else _Use.UNAWARE


def _guess_for(check: str) -> _Guess:
    """Returns the rules for a value of SLURM_FT_LAYOUT_CHECK."""
    if check in ("default", "merged"):
        return _StartedAsOne()
    return _StartedAsSeveral(expects_torchft=check == "torchft")


class _Reporter:
    """Sends the first verdict to the agent. If that is `waits_after`, it blocks the rank until `proceed` is called."""

    def __init__(self, channel: progress.Channel, waits_after: _Use) -> None:
        self._channel = channel
        self._waits_after = waits_after
        self._pid = os.getpid()
        self._may_proceed = threading.Event()
        self.has_reported = False

    def report(self, use: _Use) -> None:
        if self.has_reported or os.getpid() != self._pid:  # a forked child has no channel
            return
        self.has_reported = True
        waits = use is self._waits_after
        self._channel.send("replica_use", use=use.value, waits=waits)
        if waits:
            self._channel.flush()
            self._may_proceed.wait()

    def proceed(self) -> None:
        self._may_proceed.set()


class _Observer:
    """The hooks. Each records what the program does, and reports the guess's verdict on it, which may block."""

    def __init__(self, guess: _Guess, reporter: _Reporter) -> None:
        self._guess = guess
        self._reporter = reporter
        self._seen = _Observations()

    def on_torchft(self) -> None:
        self._reporter.report(_Use.TORCHFT)

    def before_read(self, name: str) -> None:
        if name not in REPLICA_VARIABLES:
            return
        if self._reporter.has_reported or _is_own_read():
            return
        self._seen.has_read_variable = True
        use = self._guess.judge_read()
        if use is not None:
            self._reporter.report(use)

    def before_update(self, optimizer: Any, step: int) -> None:
        if self._reporter.has_reported:
            return
        self._seen.steps = step
        self._seen.world_size = world_size()
        if not self._may_be_warming_up(step):
            self._report_training()

    def before_save(self, file: Any, saved: Any) -> None:
        if self._seen.steps:
            self._report_training()

    def before_success(self) -> None:
        """Decides at the end, because the whole training of a program may have passed for a warm-up."""
        if self._seen.steps and self._guess.judges_at_exit:
            self._report_training()

    def _may_be_warming_up(self, step: int) -> bool:
        if step > WARM_UP_STEPS:
            return False
        if automatic.script_keeps_state or is_called_by(FRAMEWORK_LOOPS):
            return False
        return self._guess.allows_warm_up()

    def _report_training(self) -> None:
        self._reporter.report(self._guess.judge_training(self._seen))


def _is_own_read() -> bool:
    """Returns whether slurm-ft reads the variable, as its sampler does. That connects no replicas."""
    reader = str(environ_patches.find_caller().f_globals.get("__name__"))
    if reader.startswith("slurm_ft.train.titan"):  # here that is the program
        return False
    return reader.startswith(("slurm_ft.", "_slurm_ft"))
