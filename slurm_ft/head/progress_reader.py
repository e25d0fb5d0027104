"""Reads from the events of one session the facts by which session_progress.py judges it.

The events are read one by one, since a log may be large.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from slurm_ft.core import phases
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.core.jit import is_in_storage
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER
from slurm_ft.head.session_progress import START, Position, Save, SessionProgress, Steps

PROGRESS_EVENTS = frozenset({Kind.MEMBER, Kind.QUORUM, Kind.PROGRESS})
"""Events that show that the program reports its progress."""
SAVE_EVENTS = frozenset({Kind.SAVE_ENDED, Kind.JIT_ENDED, Kind.JIT_STORED})


class ProgressReader:
    """Collects the progress of one session."""

    def __init__(self) -> None:
        self._signs_of_running = _SignsOfRunning()
        self._attempts = _Attempts()
        self._steps: Steps | None = None
        self._last_save: Save | None = None
        self._repeats = False

    def observe(self, event: Event) -> None:
        self._signs_of_running.observe(event)
        attempt = self._attempts.observe(event)
        if attempt.is_repeating:
            self._repeats = True
        elif event.kind in SAVE_EVENTS and is_in_storage(event.data):
            self._last_save = Save(event.data.get("step"))
        for step in _training_steps(event):
            if not attempt.is_repeating:
                self._steps = _with_step(self._steps, step, attempt.begins_new_training(step))
            attempt.step = step

    def result(self) -> SessionProgress:
        return SessionProgress(
            has_run=self._signs_of_running.has_run,
            steps=self._steps,
            last_save=self._last_save,
            furthest=self._attempts.furthest,
            repeats=self._repeats,
        )


class _SignsOfRunning:
    """Finds out whether a replica has reported progress, or has run for long in a program that reports none."""

    def __init__(self) -> None:
        self._progressed = False
        self._ran_long = False
        self._reports_progress = False
        self._running_since: dict[int | None, float] = {}  # by replica

    @property
    def has_run(self) -> bool:
        return self._progressed or self._ran_long

    def observe(self, event: Event) -> None:
        if event.kind is Kind.PROGRESSED:
            self._progressed = True
        elif event.kind in PROGRESS_EVENTS:
            self._reports_progress = True
        elif event.kind is Kind.RANKS_STARTED:
            self._running_since[event.replica] = event.t
        elif event.kind is Kind.NETWORK_TESTED:  # the ranks have spent their time waiting for each other
            self._ran_long = False
            self._running_since.clear()
        running_for = event.t - self._running_since.get(event.replica, event.t)
        if not self._reports_progress and running_for > ASSUME_PROGRESS_AFTER:
            self._ran_long = True


@dataclass
class _Attempt:
    """How far an attempt has got in the trainings of its command.

    Attributes:
        trainings: How many have announced their start.
        step: The last training step of the current one.
        start: The phase with which the current one was announced.
        resumed: The training step of the last state that the attempt has resumed from.
    """

    trainings: int = 0
    step: int = 0
    start: str = ""
    resumed: int | None = None

    @property
    def is_repeating(self) -> bool:
        return self.start == phases.REPEATED_TRAINING

    def observe_phase(self, report: Mapping[str, Any]) -> None:
        if report.get("phase") in phases.TRAINING_STARTS:
            self.trainings += 1
            self.step = 0
            self.start = report["phase"]
        elif report.get("source"):
            self.resumed = get_int(report, "source_step")

    def begins_new_training(self, step: int) -> bool:
        """Returns whether `step` is the first of a new training, as opposed to one that was interrupted."""
        if self.start != phases.NEW_TRAINING or self.step:
            return False
        continues = self.resumed is not None and step >= self.resumed
        return not continues


class _Attempts:
    """Follows all attempts of a session through their trainings."""

    def __init__(self) -> None:
        self._all: list[_Attempt] = []
        self._latest: dict[int, _Attempt] = {}  # by replica

    @property
    def furthest(self) -> Position:
        positions = [Position(attempt.trainings, attempt.step) for attempt in self._all if attempt.trainings]
        return max(positions, default=START)

    def observe(self, event: Event) -> _Attempt:
        """Applies the start of an attempt or of a phase. Returns the attempt to which the event belongs."""
        # An event of the whole run, such as the end of a save request, goes with the first replica.
        replica = event.replica or 0
        if event.kind is Kind.RANKS_STARTED or replica not in self._latest:
            self._latest[replica] = _Attempt()
            self._all.append(self._latest[replica])
        attempt = self._latest[replica]
        if event.kind is Kind.PHASE:
            attempt.observe_phase(event.data)
        return attempt


def _with_step(steps: Steps | None, step: int, begins_training: bool) -> Steps:
    """Returns a session's steps with one more."""
    if steps is None:
        steps = Steps(first=step, highest=0, began_training=False)
    if begins_training:
        steps = Steps(steps.first, highest=0, began_training=True)
    if step > steps.highest:
        steps = Steps(steps.first, step, steps.began_training)
    return steps


def _training_steps(event: Event) -> list[int]:
    steps = []
    if event.kind is Kind.PROGRESS:
        steps.append(event.data.get("step"))
    elif event.kind is Kind.COMMITS:
        for _, commits in from_record(event):
            steps += commits.train or ()
    return [step for step in steps if isinstance(step, int)]
