"""Tells the agent what protects this rank's training state. core/protection.py turns that into the run's statement.

Front ends update the description whenever they like. It is sent with the next training step, so what holds only while
a training is being set up never shows. Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict

from slurm_ft import env
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import progress, restoring
from slurm_ft.train.runtime.monitors import own_saves
from slurm_ft.train.runtime.monitors.warm_up import WarmUp
from slurm_ft.train.runtime.program import is_called_by, world_size

if TYPE_CHECKING:
    from typing import Unpack

    from slurm_ft.wire import rank_packets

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


class Fields(TypedDict, total=False):
    """Some of the fields of `Protection`, as a front end sets them."""

    jit: bool
    live: bool
    snapshots: bool
    snapshot_steps: int
    snapshot_seconds: int
    one_copy: bool
    skips_restore: bool
    peers: bool
    min_replicas: int
    local_steps: bool
    resumes: bool
    own_checkpoints: bool
    own_interval: str
    unverified: bool
    mismatch: str
    pattern: str
    reason: str
    remedy: str
    folder: str


class Description:
    """What is known about the protection of this process's training states."""

    def __init__(self) -> None:
        self.common: Fields = {}
        self._by_owner: dict[Hashable, Fields] = {}
        self._own_save: own_saves.OwnSave | None = None  # describes a script without a front end

    @property
    def has_front_end(self) -> bool:
        """Whether anything, such as a Manager or an adapter, has described its protection."""
        return bool(self.common or self._by_owner)

    def update(self, owner: Hashable, fields: Fields) -> None:
        """Sets fields for the state that `owner` keeps, or for all states if `owner` is None."""
        if owner is None:
            self.common.update(fields)
        else:
            self._by_owner.setdefault(owner, {}).update(fields)

    def remove(self, owner: Hashable) -> bool:
        """Forgets the state that `owner` keeps. Returns whether there was one."""
        return self._by_owner.pop(owner, None) is not None

    def add_own_save(self, save: own_saves.OwnSave) -> bool:
        """Keeps the script's first checkpoint, or its first with an optimizer. Returns whether this is the one."""
        if self.has_front_end:
            return False
        known = self._own_save
        is_news = known is None or (save.has_optimizer and not known.has_optimizer)
        if is_news:
            self._own_save = save
        return is_news

    def states(self) -> list[Protection]:
        """Returns the protection of each training state. A process without owners has one state."""
        common = Protection(**self.common)
        if self._by_owner:
            return [common._replace(**own) for own in self._by_owner.values()]
        if self.common or self._own_save is None:
            return [common]
        return [Protection(pattern=self._own_save.pattern)]


class Reporter:
    """Sends the description to the agent at a training step, if it has changed."""

    def __init__(self) -> None:
        self.description = Description()
        self._warm_up = WarmUp()
        self._sent: rank_packets.Protection | None = None
        self._is_current = False  # whether the agent has the final description, so that steps need no counting

    def update(self, owner: Hashable = None, **fields: Unpack[Fields]) -> None:
        """Changes the description. The next training step sends it."""
        if not self.description.has_front_end:  # any steps so far were a warm-up, or another training
            self._warm_up = WarmUp()
        self.description.update(owner, fields)
        self._is_current = False

    def withdraw(self, owner: Hashable) -> None:
        """Removes a state from the description. Later steps belong to another training."""
        if self.description.remove(owner):
            self._warm_up = WarmUp()
            self._is_current = False

    def on_save(self, save: own_saves.OwnSave) -> None:
        """Handles a checkpoint that the script has written by itself."""
        if self.description.add_own_save(save):
            self._is_current = False

    def on_step(self) -> None:
        """Handles a training step that the program has reported or committed."""
        if self._is_current:
            return
        self._warm_up.count_reported_step(self.description.has_front_end)
        self._report()

    def before_update(self, optimizer: Any, step: int) -> None:
        """Handles an optimizer step, unless it belongs to a tuner's trials."""
        if self._is_current:
            return
        has_front_end = self.description.has_front_end
        if not has_front_end and is_called_by(TUNERS):
            return
        self._warm_up.count_update(step, has_front_end)
        self._report()

    def _report(self) -> None:
        """Sends the description, if it is due and has changed."""
        channel = progress.channel()
        if channel is None or not self._is_due():
            return
        packet: rank_packets.Protection = {
            "states": [_located(state)._asdict() for state in self.description.states()],
            "world": world_size(),
            "settled": self._warm_up.has_settled,
        }
        if packet != self._sent:
            self._sent = packet
            channel.send("protection", **packet)
        self._is_current = self._warm_up.has_settled

    def _is_due(self) -> bool:
        if self.description.has_front_end:
            return self._warm_up.steps > 0
        return not self._warm_up.may_precede_front_end


def _located(state: Protection) -> Protection:
    """Makes the folder absolute. It is left out where it cannot end with a pod, so that descriptions stay equal."""
    with contextlib.suppress(OSError):  # the working directory has been deleted
        if env.IN_POD in os.environ and "://" not in state.folder:
            return state._replace(folder=os.path.abspath(state.folder))
    return state._replace(folder="")


_reporter = Reporter()
progress.step_completed.subscribe(_reporter.on_step)  # also in a rank without hooks


def update(owner: Hashable = None, **fields: Unpack[Fields]) -> None:
    """Sets fields of `Protection` for the state that `owner` keeps, or without an owner for the whole process."""
    is_adapter = owner is not None and bool(fields.get("resumes"))
    if is_adapter or fields.get("peers"):
        restoring.note_restorer()
    _reporter.update(owner, **fields)


def withdraw(owner: Hashable) -> None:
    """Forgets a state whose training has ended."""
    _reporter.withdraw(owner)


def watch() -> None:
    """Also counts the training steps that the program does not report."""
    if os.environ.get("RANK") == "0":
        own_saves.SaveWatcher(_reporter.on_save, is_wanted=lambda: not _reporter.description.has_front_end).watch()
    observer.before_update.subscribe(_reporter.before_update)
