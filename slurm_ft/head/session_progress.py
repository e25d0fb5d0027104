"""Judges whether a session has advanced the run, from the facts that progress_reader.py finds in its events."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

MIN_RESUME_FRACTION = 0.5
"""A session that starts below this fraction of the highest training step so far has not loaded a checkpoint. A program
that saves every n training steps always resumes from at least half."""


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
