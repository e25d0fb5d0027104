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


class LostUpdateCounter:
    """Observes all of a run's events, before commits are merged."""

    def __init__(self) -> None:
        self._settled = LostUpdates()
        self._current: dict[int, _Attempt] = {}
        self._previous: dict[int, _Attempt] = {}
        self._newest_commit: Commits | None = None
        self._commit_before_start: dict[tuple[int, int | None], Commits] = {}  # by replica and attempt
        self._rolled_back = 0

    @property
    def total(self) -> LostUpdates:
        if self._newest_commit is not None:  # with torchft, all replicas share the committed updates
            return LostUpdates(self._rolled_back)
        latest = (self._current[replica].lost_after(before) for replica, before in self._previous.items())
        return _sum(self._settled, *latest)

    def observe(self, event: Event) -> None:
        if event.kind is Kind.COMMITS:
            for _, commits in from_record(event):
                self._advance(commits)
        elif event.kind is Kind.RUN_STARTED and event.data.get("relaunched"):
            for replica in self._current.keys() - self._previous.keys():
                if not self._current[replica].trained:  # it was held before its first update
                    self._current[replica].exited = True
        elif event.replica is None:
            return
        elif event.kind is Kind.RANKS_STARTED:
            self._start(event.replica, get_int(event.data, "attempt"))
        elif event.kind is Kind.COMMIT:
            self._commit(event.replica, event)
        elif event.replica in self._current:
            attempt = self._current[event.replica]
            if event.data.get("attempt", attempt.number) == attempt.number:
                _update(attempt, event)

    def _start(self, replica: int, number: int | None) -> None:
        ended = self._current.get(replica)
        if ended is not None and (number or 0) <= (ended.number or 0):
            return  # a follower may see events again that its initial count includes
        if self._newest_commit is not None:
            self._commit_before_start[replica, number] = self._newest_commit
        self._current[replica] = _Attempt(number, stride=ended.stride if ended else None)
        if ended is None:
            return
        if before := self._previous.get(replica):
            if not ended.trained and ended.resumed is None:
                return  # it has changed nothing, so the new attempt is compared with the one before
            self._settled = _sum(self._settled, ended.lost_after(before))
        self._previous[replica] = ended

    def _commit(self, replica: int, event: Event) -> None:
        """Counts a rollback if an attempt's first commit repeats a sync step from before the attempt's start."""
        commit = from_event(event)
        if not commit.committed:
            return
        before = self._commit_before_start.pop((replica, get_int(event.data, "attempt")), None)
        if before is not None and commit.first <= before.last:
            if before.train and commit.train:
                resumed = commit.train[0] - max(1, commit.lost)  # `lost` is the training steps that a vote covers
                self._rolled_back += max(0, before.train[1] - resumed)
            else:
                self._rolled_back += before.last - commit.first + 1
            self._commit_before_start.clear()  # the other replicas repeat the same steps
            self._newest_commit = commit
        self._advance(commit)

    def _advance(self, commits: Commits) -> None:
        if not commits.committed:
            return
        if self._newest_commit is None or commits.last > self._newest_commit.last:
            self._newest_commit = commits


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
