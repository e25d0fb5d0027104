"""Tells the agent what protects this rank's training state. core/protection.py turns that into the run's statement.

Front ends update the description whenever they like. It is sent with the next training step, so what holds only while
a training is being set up never shows. Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
import time
import traceback
from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, NamedTuple

from slurm_ft import env
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors import own_saves

if TYPE_CHECKING:
    from slurm_ft.wire import rank_packets

SETTLING_STEPS = 3
"""Front ends check their hooks in the first two steps, and a script may register its callback after the first."""
WARM_UP_STEPS = 50
"""Optimizer steps that a program can take before it creates its front end, such as a torchft Manager."""
WARM_UP_SECONDS = 120.0
"""Limits that warm-up if steps are slow. It counts from SETTLING_STEPS on, and so excludes compilation."""
TUNERS = ("lightning.pytorch.tuner.", "pytorch_lightning.tuner.")
"""Their trials precede the training."""


class Protection(NamedTuple):
    """What protects one training state. The field names are a wire format, which core/protection.py reads.

    Attributes:
        jit: The survivors of a failure write a just-in-time checkpoint.
        live: The keeper holds the tensors.
        snapshots: The keeper holds snapshots.
        snapshot_steps: The most training steps between two snapshots, or 0 if that is not fixed.
        snapshot_seconds: The longest time between two snapshots, if they are spaced by their cost.
        one_copy: The snapshots do not reach another node, although the run keeps copies.
        skips_restore: The script trains without having called `Kept.restore`, so it would load none of the above.
        peers: A torchft Manager heals this rank from other replicas.
        min_replicas: The fewest replicas with which that Manager commits.
        local_steps: Replicas train on their own between sync steps, as with DiLoCo.
        resumes: The program takes part in slurm-ft's checkpoints, and so is known to load them.
        own_checkpoints: It writes checkpoints without being asked.
        own_interval: How often it does, such as "500 steps", if that is known.
        unverified: None of those checkpoints has matched `--checkpoints` or the preset yet.
        mismatch: Why a restart would not continue from them, with the remedy.
        pattern: A value for `--checkpoints` that matches what the script saves.
        reason: Why a better protection is off.
        remedy: What the user can do about that.
        folder: In a pod, the framework's output directory, or else the working directory.
    """

    jit: bool = False
    live: bool = False
    snapshots: bool = False
    snapshot_steps: int = 0
    snapshot_seconds: int = 0
    one_copy: bool = False
    skips_restore: bool = False
    peers: bool = False
    min_replicas: int = 1
    local_steps: bool = False
    resumes: bool = False
    own_checkpoints: bool = False
    own_interval: str = ""
    unverified: bool = False
    mismatch: str = ""
    pattern: str = ""
    reason: str = ""
    remedy: str = ""
    folder: str = ""


class Reporter:
    """Counts the training steps of this process, and sends its description when that has changed."""

    def __init__(self) -> None:
        self._common: dict[str, Any] = {}
        self._states: dict[Hashable, dict[str, Any]] = {}
        self._sent: rank_packets.Protection | None = None
        self._is_current = False  # whether the agent has the final description, so that steps need no counting
        self.restores_state = False
        """Whether slurm-ft restores any training of this process from every source. A `keep` loop loads its own
        checkpoints."""
        self.has_resumed = False
        self._save: own_saves.OwnSave | None = None  # the first of its kind
        self._restart_count()

    def _restart_count(self) -> None:
        self._reported_steps = 0
        self._first_step: int | None = None  # as the observer counts
        self._completed_updates = 0
        self._warm_up_ends = math.inf
        self._settled = False  # whether so many steps have passed that no front end is expected to appear

    @property
    def has_front_end(self) -> bool:
        """Whether anything, such as a Manager or an adapter, has described its protection."""
        return bool(self._common or self._states)

    def update(self, owner: Hashable = None, **fields: Any) -> None:
        """Sets fields of `Protection` for the state that `owner` keeps, or without an owner for the whole process."""
        if not self.has_front_end:  # any steps so far were a warm-up, or another training
            self._restart_count()
        known = self._common if owner is None else self._states.setdefault(owner, {})
        known.update(fields)
        is_adapter = owner is not None and bool(fields.get("resumes"))
        if is_adapter or fields.get("peers"):
            self.restores_state = True
        self._is_current = False

    def withdraw(self, owner: Hashable) -> None:
        """Forgets a state whose training has ended."""
        if self._states.pop(owner, None) is not None:
            self._restart_count()
            self._is_current = False

    def on_save(self, save: own_saves.OwnSave) -> None:
        """Records a checkpoint that the script has written by itself, if it is the first of its kind."""
        if self.has_front_end:
            return
        is_news = self._save is None or (save.has_optimizer and not self._save.has_optimizer)
        if is_news:
            self._save = save
            self._is_current = False

    def on_step(self) -> None:
        """Counts a training step that the program has reported or committed."""
        if not self._is_current:
            self._reported_steps += 1
            self._report()

    def before_update(self, optimizer: Any, step: int) -> None:
        """Counts the optimizer steps, except those of a tuner's trials."""
        if self._is_current:
            return
        if not self.has_front_end and is_called_by(TUNERS):
            return
        if not self._first_step:
            self._first_step = step
        self._completed_updates = step - self._first_step
        self._report()

    def _report(self) -> None:
        """Sends the description, if it is due and has changed."""
        steps = max(self._reported_steps, self._completed_updates)
        if not self._settled:
            self._settled = self._has_settled(steps)
        channel = progress.channel()
        if channel is None or not self._is_due(steps):
            return
        states = [_located(state)._asdict() for state in self._describe_states()]
        fields: rank_packets.Protection = {"states": states, "world": world_size(), "settled": self._settled}
        if fields != self._sent:
            self._sent = fields
            channel.send("protection", **fields)
        self._is_current = self._settled

    def _has_settled(self, steps: int) -> bool:
        if steps < SETTLING_STEPS:
            return False
        if self.has_front_end or self._reported_steps >= SETTLING_STEPS:
            return True
        return self._is_warm(steps)

    def _is_due(self, steps: int) -> bool:
        if self.has_front_end:
            return steps > 0
        may_be_warming_up = steps < SETTLING_STEPS or "torchft" in sys.modules
        return self._settled or not may_be_warming_up

    def _describe_states(self) -> list[Protection]:
        """Returns the protection of each training state. A process without owners has one state."""
        if self._states:
            return [Protection(**{**self._common, **own}) for own in self._states.values()]
        if self._common or self._save is None:
            return [Protection(**self._common)]
        return [Protection(pattern=self._save.pattern)]

    def _is_warm(self, steps: int) -> bool:
        """Returns whether the time for a warm-up is over. The first call starts its clock."""
        now = time.monotonic()
        self._warm_up_ends = min(self._warm_up_ends, now + WARM_UP_SECONDS)
        return steps > WARM_UP_STEPS or now > self._warm_up_ends


def _located(state: Protection) -> Protection:
    """Makes the folder absolute. It is left out where it cannot end with a pod, so that descriptions stay equal."""
    with contextlib.suppress(OSError):  # the working directory has been deleted
        if env.IN_POD in os.environ and "://" not in state.folder:
            return state._replace(folder=os.path.abspath(state.folder))
    return state._replace(folder="")


def is_called_by(modules: tuple[str, ...]) -> bool:
    """Returns whether a module whose name starts with one of these is on the stack."""
    return any(str(frame.f_globals.get("__name__")).startswith(modules) for frame, _ in traceback.walk_stack(None))


def world_size() -> int:
    """Returns the size of the default process group, or 1 if there is none."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available():
        return 1
    return int(distributed.get_world_size()) if distributed.is_initialized() else 1


_reporter = Reporter()
progress.step_completed.subscribe(_reporter.on_step)  # also in a rank without hooks


def update(owner: Hashable = None, **fields: Any) -> None:
    """See `Reporter.update`."""
    _reporter.update(owner, **fields)


def withdraw(owner: Hashable) -> None:
    """See `Reporter.withdraw`."""
    _reporter.withdraw(owner)


def note_resume() -> None:
    """Records that slurm-ft has restored a state in this process."""
    _reporter.has_resumed = True


def has_resumed() -> bool:
    """Returns whether slurm-ft has restored a state in this process."""
    return _reporter.has_resumed


def restores_state() -> bool:
    """See `Reporter.restores_state`."""
    return _reporter.restores_state


def watch() -> None:
    """Also counts the training steps that the program does not report."""
    if os.environ.get("RANK") == "0":
        own_saves.SaveWatcher(_reporter.on_save, is_wanted=lambda: not _reporter.has_front_end).watch()
    observer.before_update.subscribe(_reporter.before_update)
