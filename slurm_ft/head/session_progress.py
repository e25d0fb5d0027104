"""Judges whether a session has advanced the run. Its events are read one by one, since a log may be large."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from slurm_ft.core import phases
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.core.jit import is_in_storage
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER

MIN_RESUME_FRACTION = 0.5
"""A session that starts below this fraction of the highest training step so far has not loaded a checkpoint. A program
that saves every n training steps always resumes from at least half."""

PROGRESS_EVENTS = frozenset({Kind.MEMBER, Kind.QUORUM, Kind.PROGRESS})
"""Events that show that the program reports its progress."""
SAVE_EVENTS = frozenset({Kind.SAVE_ENDED, Kind.JIT_ENDED, Kind.JIT_STORED})


# --- Judging the facts ------------------------------------------------------------------------------------------------


class Position(NamedTuple):
    """How many trainings an attempt has announced, and its step in the last. A greater position is further."""

    trainings: int = 0
    step: int = 0


START = Position()


@dataclass(frozen=True)
class Steps:
    """The training steps of a session.

    Attributes:
        first: The first one reported.
        highest: The highest one reported, since the last new training began.
        began_training: Whether one was the first of a new training.
    """

    first: int
    highest: int
    began_training: bool


@dataclass(frozen=True)
class Save:
    """A completed checkpoint, with its training step if that is known."""

    step: int | None


@dataclass(frozen=True)
class SessionProgress:
    """What one session has done. `steps` and `last_save` leave out repeated trainings.

    Attributes:
        has_run: Whether a replica reported progress, or ran for long in a program that reports none.
        furthest: The furthest position of an attempt.
        repeats: Whether a training was repeated.
    """

    has_run: bool
    steps: Steps | None
    last_save: Save | None
    furthest: Position
    repeats: bool


@dataclass(frozen=True)
class BestSoFar:
    """What the earlier sessions have reached.

    Attributes:
        step: The highest training step since the last new training began.
        saved_step: The step of the last checkpoint of the session just before, if it is known.
        furthest: The furthest position of any attempt.
    """

    step: int = 0
    saved_step: int | None = None
    furthest: Position = START

    def after(self, session: SessionProgress) -> BestSoFar:
        if session.steps is None:
            step = self.step
        elif session.steps.began_training:
            step = session.steps.highest
        else:
            step = max(self.step, session.steps.highest)
        saved_step = session.last_save.step if session.last_save else None
        return BestSoFar(step, saved_step, max(self.furthest, session.furthest))


def count_idle(sessions: Iterable[SessionProgress]) -> int:
    """Returns how many of the last sessions in a row made no progress."""
    idle = 0
    best = BestSoFar()
    for session in sessions:
        idle = 0 if made_progress(session, best) else idle + 1
        best = best.after(session)
    return idle


def made_progress(session: SessionProgress, best: BestSoFar) -> bool:
    """Returns whether the session advanced the run. One of three signs suffices."""
    if not session.has_run:
        return False
    return _got_further(session, best) or _saved_anew(session, best) or _passed_best_step(session, best)


def _got_further(session: SessionProgress, best: BestSoFar) -> bool:
    """Judges by the announced trainings. Repeated ones count only if they get further than in any earlier session."""
    if session.steps and session.steps.began_training:
        return True
    return session.furthest > best.furthest


def _saved_anew(session: SessionProgress, best: BestSoFar) -> bool:
    """Judges by the checkpoint. Saving the same step again does not count: a run that always fails there does so."""
    save = session.last_save
    if save is None:
        return False
    return save.step is None or save.step != best.saved_step


def _passed_best_step(session: SessionProgress, best: BestSoFar) -> bool:
    """Judges by the steps. A session that starts from scratch again does not count, however far it gets."""
    if session.steps is None:  # there are no steps to compare
        return not session.repeats
    if best.step == 0:
        return True
    has_resumed = session.steps.first >= MIN_RESUME_FRACTION * best.step
    return has_resumed and session.steps.highest > best.step


# --- Finding them in the events ---------------------------------------------------------------------------------------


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
