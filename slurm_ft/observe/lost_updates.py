"""Counts the updates that restarts have undone: the step reached before each, less the step that it resumed from.

Both steps must have been observed. If one was not, the count is only a lower bound. That happens before the training
has resumed, when a replica or job is lost together with its last reports, and if the program does not report every
step.

With torchft, only committed steps that are rolled back count; work that a failed vote discards belongs to the incident.
The counts of separate trainings are added.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.core.commits import Commits, from_event, from_record
from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.observe.text import plural


class LostUpdates(NamedTuple):
    """A number of lost updates. Unless it is `exact`, more may have been lost.

    `counted_restarts` is the number of restarts whose loss is known exactly, in a run without torchft.
    """

    at_least: int = 0
    exact: bool = True
    counted_restarts: int = 0

    @property
    def is_none(self) -> bool:
        """Whether it is certain that no update was lost."""
        return self.exact and not self.at_least

    def describe(self) -> str:
        if self.exact:
            return f"updates lost: {self.at_least}"
        if self.at_least:
            return f"updates lost: at least {self.at_least}"
        if self.counted_restarts:
            return f"updates lost: 0 in {plural(self.counted_restarts, 'restart')}, otherwise unknown"
        return "updates lost: unknown"


@dataclass
class _Attempt:
    """The training steps of one attempt of a program without torchft."""

    number: int | None
    resumed: int | None = None
    """The step that it has reported to have restored."""
    is_unverified: bool = False
    """It could not tell what the program has loaded, and counts its steps from where that was to resume."""
    first: int | None = None
    last: int | None = None
    stride: int | None = None
    """The steps between the program's last two reports, perhaps in an earlier attempt."""
    trained: bool = False
    exited: bool = False
    """A rank's exit was reported, and with it the last step. A lost node takes its last reports with it."""
    saved_at_end: bool = False

    def lost_after(self, before: _Attempt) -> LostUpdates:
        """Returns the updates of `before` that this attempt does not start with."""
        lost = self._difference(before)
        return lost._replace(counted_restarts=int(lost.exact))

    def _difference(self, before: _Attempt) -> LostUpdates:
        knows_start = self.resumed is not None or self.first is not None
        if self.is_unverified or not knows_start:
            return LostUpdates(exact=False)
        reached = before.resumed if before.last is None else before.last
        if reached is None:
            return LostUpdates(exact=before.exited and not before.trained)
        reports_every_step = before.stride == 1
        has_reported_all = reports_every_step or not before.trained
        knows_end = before.saved_at_end or (before.exited and has_reported_all)
        if self.resumed is not None:
            return LostUpdates(max(0, reached - self.resumed), knows_end)
        assert self.first is not None
        return LostUpdates(max(0, reached - self.first + 1), knows_end and reports_every_step)


class _Restarts:
    """Counts the updates that the restarts of one replica have undone, in a program without torchft."""

    def __init__(self, first_attempt: int | None) -> None:
        self.current = _Attempt(first_attempt)
        self._previous: _Attempt | None = None  # the attempt with which `current` is compared
        self._settled = LostUpdates()  # what was lost before `_previous` began

    @property
    def lost(self) -> LostUpdates:
        if self._previous is None:
            return self._settled
        return _sum(self._settled, self.current.lost_after(self._previous))

    def restart(self, number: int | None) -> None:
        ended = self.current
        has_changed_nothing = not ended.trained and ended.resumed is None
        if self._previous is None or not has_changed_nothing:  # otherwise the comparison skips that attempt
            self._settled = self.lost
            self._previous = ended
        self.current = _Attempt(number, stride=ended.stride)

    def relaunch(self) -> None:
        """Notes that the run starts again in the same job. A first attempt was then held before its first update."""
        if self._previous is None and not self.current.trained:
            self.current.exited = True


class _Rollbacks:
    """Counts the committed updates that restarts have undone, in a program with torchft.

    Attributes:
        newest: The last commits that are in the model, or None if nothing was committed.
        lost: The number of updates.
    """

    def __init__(self) -> None:
        self.newest: Commits | None = None
        self.lost = 0
        self._newest_at_start: dict[tuple[int, int | None], Commits] = {}  # by replica and attempt

    def start_attempt(self, replica: int, number: int | None) -> None:
        if self.newest is not None:
            self._newest_at_start[replica, number] = self.newest

    def add_commit(self, replica: int, event: Event) -> None:
        """Counts a rollback if an attempt's first commit repeats a sync step from before the attempt's start."""
        commit = from_event(event)
        if not commit.committed:
            return
        before = self._newest_at_start.pop((replica, get_int(event.data, "attempt")), None)
        if before is not None and commit.first <= before.last:
            self.lost += _repeated_updates(before, commit)
            self._newest_at_start.clear()  # the other replicas repeat the same steps
            self.newest = commit
        self.advance(commit)

    def advance(self, commits: Commits) -> None:
        if not commits.committed:
            return
        if self.newest is None or commits.last > self.newest.last:
            self.newest = commits


def _repeated_updates(before: Commits, commit: Commits) -> int:
    """Returns the updates up to `before` that are repeated from `commit` on: training steps, or else sync steps."""
    if before.train and commit.train:
        resumed = commit.train[0] - max(1, commit.lost)  # `lost` is the training steps that a vote covers
        return max(0, before.train[1] - resumed)
    return before.last - commit.first + 1


class LostUpdateCounter:
    """Observes all of a run's events, before commits are merged."""

    def __init__(self) -> None:
        self._restarts: dict[int, _Restarts] = {}  # by replica
        self._rollbacks = _Rollbacks()

    @property
    def total(self) -> LostUpdates:
        if self._rollbacks.newest is not None:  # with torchft, all replicas share the committed updates
            return LostUpdates(self._rollbacks.lost)
        return _sum(*(restarts.lost for restarts in self._restarts.values()))

    def observe(self, event: Event) -> None:
        if event.kind is Kind.COMMITS:
            for _, commits in from_record(event):
                self._rollbacks.advance(commits)
        elif event.kind is Kind.RUN_STARTED and event.data.get("relaunched"):
            for restarts in self._restarts.values():
                restarts.relaunch()
        elif event.replica is None:
            return
        elif event.kind is Kind.RANKS_STARTED:
            self._start_attempt(event.replica, get_int(event.data, "attempt"))
        elif event.kind is Kind.COMMIT:
            self._rollbacks.add_commit(event.replica, event)
        elif event.replica in self._restarts:
            attempt = self._restarts[event.replica].current
            if event.data.get("attempt", attempt.number) == attempt.number:
                _update(attempt, event)

    def _start_attempt(self, replica: int, number: int | None) -> None:
        restarts = self._restarts.get(replica)
        if restarts is None:
            self._restarts[replica] = _Restarts(number)
        elif (number or 0) > (restarts.current.number or 0):
            restarts.restart(number)
        else:  # a follower may see events again that its initial count includes
            return
        self._rollbacks.start_attempt(replica, number)


def _update(attempt: _Attempt, event: Event) -> None:
    data = event.data
    match event.kind:
        case Kind.PHASE if data.get("source"):
            attempt.resumed = get_int(data, "source_step")
            attempt.is_unverified = data.get("phase") == "resumed" and attempt.resumed is None
        case Kind.PROGRESSED:
            attempt.trained = True
        case Kind.PROGRESS if (step := get_int(data, "step")) is not None:
            attempt.trained = True
            attempt.last = max(step, attempt.last or 0) if attempt.saved_at_end else step
            attempt.first = get_int(data, "first_step")
            attempt.stride = get_int(data, "stride") or attempt.stride
        case Kind.RANK_DONE:
            attempt.exited = True
        case Kind.STEP_EXITED if data.get("code") == 0:  # its agents have sent their last reports
            attempt.exited = True
        case Kind.RANK_FAILED if "code" in data or data.get("hung"):  # a hung rank has long reported its last step
            attempt.exited = True
        case Kind.JIT_ENDED if data.get("complete") and (step := get_int(data, "step")) is not None:
            attempt.last = max(step, attempt.last or 0)
            if not data.get("last_snapshot"):
                attempt.saved_at_end = True


def _sum(*counts: LostUpdates) -> LostUpdates:
    return LostUpdates(
        at_least=sum(count.at_least for count in counts),
        exact=all(count.exact for count in counts),
        counted_restarts=sum(count.counted_restarts for count in counts),
    )
