"""Reads from the event log why the last session ended, and whether the latest sessions have made progress."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.core import phases
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_int, get_reason
from slurm_ft.core.jit import is_in_storage
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER

PROGRESS_EVENTS = frozenset({Kind.MEMBER, Kind.QUORUM, Kind.PROGRESS})
"""Events that show that the program reports its progress."""
SAVE_EVENTS = frozenset({Kind.SAVE_ENDED, Kind.JIT_ENDED, Kind.JIT_STORED})
MIN_RESUME_FRACTION = 0.5
"""A session that starts below this fraction of the highest training step so far has not loaded a checkpoint. A program
that saves every n training steps always resumes from at least half."""
MAX_IDLE_SESSIONS = 2
"""The job is not requeued after this many consecutive sessions without progress."""


@dataclass(frozen=True)
class SessionEnding:
    """How a session ended. `idle` counts the consecutive sessions without progress, up to and including this one.

    `restarts` is how often its job had been requeued before.
    """

    code: int
    reason: Reason = Reason.OTHER
    idle: int = 0
    restarts: int = 0

    @property
    def stopped(self) -> bool:
        """Whether the session ended because the user requested a stop."""
        return self.code > 128 and self.reason is Reason.USER_STOP

    @property
    def futility(self) -> str | None:
        """Why another job would be of no use, or None. A preemption is not the run's fault, however early it comes."""
        if self.idle < MAX_IDLE_SESSIONS or self.reason is Reason.PREEMPTED:
            return None
        why = f"the last {self.idle} jobs did not pass the training step reached before, and saved no checkpoint"
        return f"no progress; {why}"


@dataclass
class _Position:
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


@dataclass
class _SessionProgress:
    """The progress of one session. Its steps and saves leave out those of repeated trainings.

    Attributes:
        progressed: Whether a replica reported progress.
        ran_long: Whether one ran for long in a program that reports none.
        saved: Whether a checkpoint was completed.
        saved_step: The training step of the last one, if it is known.
        first_step: The first training step reported, or None.
        highest_step: The highest training step reported, since the last new training began.
        began_training: Whether a new training has made a step.
        repeats: Whether a training was repeated.
        positions: The position of each attempt, by replica and with the latest last.
    """

    progressed: bool = False
    ran_long: bool = False
    saved: bool = False
    saved_step: int | None = None
    first_step: int | None = None
    highest_step: int = 0
    began_training: bool = False
    repeats: bool = False
    positions: dict[int, list[_Position]] = field(default_factory=dict)

    @property
    def furthest(self) -> tuple[int, int]:
        """The most trainings that an attempt has announced, and the step that it reached in the last."""
        announced = (each for attempts in self.positions.values() for each in attempts if each.trainings)
        return max(((each.trainings, each.step) for each in announced), default=(0, 0))

    def observe(self, event: Event, ran_long: bool) -> None:
        if ran_long:
            self.ran_long = True
        if event.kind is Kind.PROGRESSED:
            self.progressed = True
        # An event of the whole run, such as the end of a save request, goes with the first replica.
        attempts = self.positions.setdefault(event.replica or 0, [])
        if event.kind is Kind.RANKS_STARTED or not attempts:
            attempts.append(_Position())
        position = attempts[-1]
        if event.kind is Kind.PHASE:
            position.observe_phase(event.data)
        is_repeated = position.start == phases.REPEATED_TRAINING
        if is_repeated:
            self.repeats = True
        elif event.kind in SAVE_EVENTS and is_in_storage(event.data):
            self.saved = True
            self.saved_step = event.data.get("step")
        for step in _training_steps(event):
            if not is_repeated:
                self._observe_step(step, position.begins_new_training(step))
            position.step = step

    def _observe_step(self, step: int, begins_training: bool) -> None:
        if begins_training:
            self.began_training = True
            self.highest_step = 0
        if self.first_step is None:
            self.first_step = step
        self.highest_step = max(self.highest_step, step)

    def made_progress(self, before: int, saved_before: int | None, furthest_before: tuple[int, int]) -> bool:
        """Returns whether the session advanced the run, which had reached training step `before`.

        Repeated trainings count only if they get further than in any earlier session. A program that announces no
        trainings does not count if it starts from scratch and saves no checkpoint, however far it gets. Neither does
        saving the step `saved_before` again, as a run does that always fails there.
        """
        if not (self.progressed or self.ran_long):
            return False
        if self.began_training or self.furthest > furthest_before:
            return True
        repeats_save = self.saved_step is not None and self.saved_step == saved_before
        if self.saved and not repeats_save:
            return True
        if self.first_step is None:  # there are no steps to compare
            return not self.repeats
        if not before:
            return True
        has_resumed = self.first_step >= MIN_RESUME_FRACTION * before
        return has_resumed and self.highest_step > before


def _training_steps(event: Event) -> list[int]:
    steps = []
    if event.kind is Kind.PROGRESS:
        steps.append(event.data.get("step"))
    elif event.kind is Kind.COMMITS:
        for _, commits in from_record(event):
            steps += commits.train or ()
    return [step for step in steps if isinstance(step, int)]


class _Session:
    """Collects from the events of one session why it ended and what progress it made."""

    def __init__(self, restarts: int) -> None:
        self.restarts = restarts
        self.reason = Reason.OTHER
        self.progress = _SessionProgress()
        self._reports_progress = False
        self._running_since: dict[int | None, float] = {}  # by replica

    def observe(self, event: Event) -> None:
        if event.kind in PROGRESS_EVENTS:
            self._reports_progress = True
        elif event.kind is Kind.RANKS_STARTED:
            self._running_since[event.replica] = event.t
        elif event.kind is Kind.NETWORK_TESTED:  # the ranks have spent their time waiting for each other
            self.progress.ran_long = False
            self._running_since.clear()
        elif event.kind is Kind.STOP_REQUESTED and self.reason is not Reason.USER_STOP:
            given = get_reason(event.data)
            if given is not Reason.OTHER:  # another signal does not undo a preemption
                self.reason = given
        elif event.kind is Kind.RUN_ENDED and self.reason is Reason.OTHER:  # without survivors, no stop comes first
            self.reason = get_reason(event.data)
        running_for = event.t - self._running_since.get(event.replica, event.t)
        ran_long = not self._reports_progress and running_for > ASSUME_PROGRESS_AFTER
        self.progress.observe(event, ran_long)


def summarize_last_session(events: Iterable[Event], code: int) -> SessionEnding:
    """Returns how the last session in `events` ended."""
    sessions: list[_Session] = []
    for event in events:
        if event.kind is Kind.RUN_STARTED:
            if sessions and event.data.get("relaunched"):  # the same job, which had not trained yet
                sessions.pop()
            sessions.append(_Session(restarts=int(event.data.get("restart", 0))))
        elif sessions:
            sessions[-1].observe(event)
    if not sessions:
        return SessionEnding(code)
    last = sessions[-1]
    idle = _count_idle(session.progress for session in sessions)
    return SessionEnding(code, last.reason, idle, last.restarts)


def _count_idle(sessions: Iterable[_SessionProgress]) -> int:
    """Returns how many of the last sessions in a row made no progress."""
    idle = 0
    reached = 0
    saved_step = None
    furthest = (0, 0)
    for session in sessions:
        idle = 0 if session.made_progress(reached, saved_step, furthest) else idle + 1
        saved_step = session.saved_step
        reached = session.highest_step if session.began_training else max(reached, session.highest_step)
        furthest = max(furthest, session.furthest)
    return idle
