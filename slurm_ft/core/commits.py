"""Batches consecutive commits, so that the event log of a healthy run stays small.

The first commits of an attempt, and retried commits, are logged individually. The agent merges the others into
`Commits`, and the controller merges those of all replicas into one `commits` event. That event records exactly which
replicas committed which sync steps, but only aggregates of times, losses and tokens. `expand` restores one event per
commit.

Times are in seconds.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from slurm_ft.core import phases
from slurm_ft.core.events import Event, Kind, fast_replace, get_float, get_int, occurred_at
from slurm_ft.core.ranges import from_ranges, to_ranges

UNBATCHED_COMMITS = 16
"""The number of commits that are logged individually at the start of an attempt."""
WAIT_FACTOR = 2.0
"""Time beyond this multiple of the typical step time counts as waiting; see observe/goodput.py."""


@dataclass(frozen=True)
class Commits:
    """A batch of commit votes on consecutive sync steps.

    Attributes:
        first: The first sync step.
        last: The last sync step.
        began: The time of the first vote.
        ended: The time of the last vote.
        quorum_id: The torchft quorum that voted.
        committed: False for a failed vote, which is never merged with others.
        train: The training steps at the first and the last vote.
        lost: The most training steps that one vote covers, and would discard if it failed.
        loss: The mean loss.
        last_loss: The training step and the value of the newest loss. Earlier releases did not record it.
        tokens: The token count at the last vote.
        waited: The total time by which sync steps exceeded WAIT_FACTOR times the typical step time.
        error: Why the vote failed.
    """

    first: int
    last: int
    began: float
    ended: float
    quorum_id: int | None = None
    committed: bool = True
    train: tuple[int, int] | None = None
    lost: int = 1
    loss: float | None = None
    tokens: int | None = None
    waited: float = 0.0
    error: str = ""
    last_loss: tuple[int, float] | None = None

    def __len__(self) -> int:
        return self.last - self.first + 1

    @property
    def step_seconds(self) -> float:
        """The mean time of a sync step, without waiting. 0 for a single vote."""
        return max(0.0, self.ended - self.began - self.waited) / max(1, len(self) - 1)

    def joined(self, other: Commits, usual: float = 0.0) -> Commits | None:
        """Returns this batch merged with `other`, or None if `other` does not continue it.

        `usual` is the step time to assume if both batches are too short to have one.
        """
        if not _continues(self, other):
            return None
        step_seconds = self.step_seconds or other.step_seconds or usual
        waited = 0.0
        if step_seconds:
            pause = other.began - self.ended
            waited = max(0.0, pause - WAIT_FACTOR * step_seconds)
        return fast_replace(
            other,
            first=self.first,
            began=self.began,
            ended=max(self.ended, other.ended),
            train=_joined_training_steps(self, other),
            lost=max(self.lost, other.lost),
            loss=_mean_loss(self, other),
            last_loss=other.last_loss or self.last_loss,
            waited=self.waited + other.waited + waited,
        )

    def within(self, start: float, end: float) -> int:
        """Returns the number of votes between two times, assuming that they are evenly spaced."""
        if start <= self.began and self.ended <= end:
            return len(self)
        step_seconds = (self.ended - self.began) / max(1, len(self) - 1)
        if not step_seconds:
            return 0
        overlap = min(end, self.ended) - max(start, self.began)
        return max(0, int(overlap / step_seconds + 1))

    def at(self, step: int) -> tuple[float, int | None]:
        """Returns the time and the training step of a sync step, by linear interpolation."""
        part = (step - self.first) / max(1, len(self) - 1)
        t = self.began + part * (self.ended - self.began)
        if self.train is None:
            return t, None
        first, last = self.train
        return t, round(first + part * (last - first))

    def cut(self, last: int) -> tuple[Commits | None, Commits | None]:
        """Splits the batch after sync step `last`. An empty half is None."""
        if last >= self.last:
            return self, None
        if last < self.first:
            return None, self
        ended, train_end = self.at(last)
        began, train_began = self.at(last + 1)
        share = (last - self.first + 1) / len(self)
        before = fast_replace(self, last=last, ended=ended, tokens=None, waited=self.waited * share)
        if self.last_loss and self.last_loss[0] > (train_end or 0):
            before = fast_replace(before, last_loss=None)
        after = fast_replace(self, first=last + 1, began=began, waited=self.waited * (1 - share))
        if self.train and train_end is not None and train_began is not None:
            before = fast_replace(before, train=(self.train[0], train_end))
            after = fast_replace(after, train=(train_began, self.train[1]))
        return before, after

    def to_data(self) -> dict[str, Any]:
        """Returns the fields as JSON data, without the times and without default values."""
        data: dict[str, Any] = {"steps": [self.first, self.last], "quorum_id": self.quorum_id}
        for name, default in DEFAULTS.items():
            value = getattr(self, name)
            if value != default:
                data[name] = value
        return data

    @staticmethod
    def of(data: Mapping[str, Any], began: float, ended: float) -> Commits:
        """Parses the result of `to_data`. Raises KeyError, ValueError or TypeError for malformed data."""
        first, last = map(int, data["steps"])
        fields = {name: PARSERS[name](data[name]) for name in DEFAULTS if data.get(name) is not None}
        return Commits(first, max(first, last), began, max(began, ended), get_int(data, "quorum_id"), **fields)


DEFAULTS: Mapping[str, object] = {
    "committed": True, "train": None, "lost": 1, "loss": None, "tokens": None, "waited": 0.0, "error": "",
    "last_loss": None,
}  # fmt: skip
PARSERS: Mapping[str, Callable[[Any], Any]] = {
    "committed": lambda value: value is True,
    "train": lambda value: (int(value[0]), int(value[1])),
    "lost": lambda value: max(0, int(value)),
    "loss": float,
    "tokens": int,
    "waited": lambda value: max(0.0, float(value)),
    "error": str,
    "last_loss": lambda value: (int(value[0]), float(value[1])),
}


def from_event(event: Event) -> Commits:
    """Converts a `commit` event to a batch of one vote."""
    data = event.data
    t = occurred_at(event)
    step = get_int(event.data, "step") or 0
    train_step = get_int(data, "train_step")
    loss = get_float(data, "loss")
    loss_step = get_int(data, "loss_step") or train_step
    last_loss = None
    if loss is not None and loss_step is not None:
        last_loss = (loss_step, loss)
    return Commits(
        first=step,
        last=step,
        began=t,
        ended=t,
        quorum_id=get_int(data, "quorum_id"),
        committed=data.get("committed") is True,
        train=None if train_step is None else (train_step, train_step),
        lost=max(0, get_int(data, "lost") or 0),
        loss=loss,
        last_loss=last_loss,
        tokens=get_int(data, "tokens"),
    )


def _continues(first: Commits, second: Commits) -> bool:
    """Returns whether the second batch can be appended to the first."""
    if not first.committed or not second.committed:
        return False
    if second.first != first.last + 1 or second.quorum_id != first.quorum_id:
        return False
    loss_has_recovered = _is_nonfinite(first.loss) and not _is_nonfinite(second.loss)
    return not loss_has_recovered  # the mean would hide that


def _is_nonfinite(loss: float | None) -> bool:
    return loss is not None and not math.isfinite(loss)


def _joined_training_steps(first: Commits, second: Commits) -> tuple[int, int] | None:
    if first.train is None:
        return second.train
    if second.train is None:
        return first.train
    return first.train[0], second.train[1]


def _mean_loss(first: Commits, second: Commits) -> float | None:
    if second.loss is None:
        return first.loss
    if first.loss is None:
        return second.loss
    return (first.loss * len(first) + second.loss * len(second)) / (len(first) + len(second))


def mean(values: Iterable[tuple[float | None, int]]) -> float | None:
    """Returns the weighted mean of (value, weight) pairs, ignoring values that are None."""
    known = [(value, weight) for value, weight in values if value is not None]
    if not known:
        return None
    return sum(value * weight for value, weight in known) / sum(weight for _, weight in known)


# --- many replicas -------------------------------------------------------------------------------------------------


Group = tuple[tuple[int, ...], Commits]
"""Replicas that committed the same sync steps, and their common batch."""


def to_groups(commits: Iterable[tuple[int, Commits]]) -> list[Group]:
    """Groups replicas that committed the same sync steps, and averages their times, losses and tokens."""
    groups: dict[tuple[object, ...], dict[int, Commits]] = {}
    for replica, batch in commits:
        key = batch.first, batch.last, batch.quorum_id, batch.committed, batch.train, batch.lost, batch.error
        groups.setdefault(key, {})[replica] = batch
    return [(tuple(sorted(batches)), _mean(list(batches.values()))) for batches in groups.values()]


def _mean(batches: Sequence[Commits]) -> Commits:
    count = len(batches)
    loss = mean((batch.loss, 1) for batch in batches)
    return replace(
        batches[0],
        last_loss=_mean_last_loss(batches),
        began=sum(batch.began for batch in batches) / count,
        ended=sum(batch.ended for batch in batches) / count,
        loss=None if loss is None else _to_six_digits(loss),
        tokens=_mean_tokens(batches),
        waited=round(sum(batch.waited for batch in batches) / count, 3),
    )


def _mean_last_loss(batches: Sequence[Commits]) -> tuple[int, float] | None:
    """Returns the newest training step with a loss, and the mean of the losses at that step."""
    losses = [batch.last_loss for batch in batches if batch.last_loss]
    if not losses:
        return None
    newest = max(step for step, _ in losses)
    values = [value for step, value in losses if step == newest]
    return newest, _to_six_digits(sum(values) / len(values))


def _mean_tokens(batches: Sequence[Commits]) -> int | None:
    counts = [batch.tokens for batch in batches if batch.tokens]
    # The counters of replicas may differ, so the mean of only some would not be comparable with the next one.
    if len(counts) < len(batches):
        return None
    return round(sum(counts) / len(counts))


def _to_six_digits(value: float) -> float:
    return float(f"{value:.6g}")


class _OpenBatch(NamedTuple):
    first_message: int  # the sequence number of the first agent message with these commits
    commits: Commits


class OpenCommits:
    """Batches that are not logged yet. Their messages must not be acknowledged, so that a crash loses none of them."""

    def __init__(self) -> None:
        self._open: dict[int, list[_OpenBatch]] = {}  # by replica, oldest first; no list is empty
        self._usual: dict[int, float] = {}  # each replica's latest step time

    def __bool__(self) -> bool:
        return bool(self._open)

    def add(self, replica: int, n: int, commits: Commits) -> None:
        """Adds the commits of the agent's message number `n`."""
        batches = self._open.setdefault(replica, [])
        merged = None
        if batches:
            merged = batches[-1].commits.joined(commits, self._usual.get(replica, 0.0))
        if merged is None:
            batches.append(_OpenBatch(n, commits))
        else:
            batches[-1] = _OpenBatch(batches[-1].first_message, merged)
            self._usual[replica] = merged.step_seconds

    def first_message(self, replica: int) -> int | None:
        """Returns the sequence number of the replica's oldest message whose commits are not logged yet, or None."""
        if replica not in self._open:
            return None
        return self._open[replica][0].first_message

    def take(self, replica: int | None = None) -> list[Group]:
        """Removes and returns the batches of one replica, or of all."""
        numbers = [replica] if replica is not None else list(self._open)
        return to_groups((number, batch.commits) for number in numbers for batch in self._open.pop(number, ()))

    def take_common(self) -> list[Group]:
        """Removes and returns the commits up to the last sync step that every member of a quorum has reported.

        The members then form one group.
        """
        common_step: dict[int | None, int] = {}  # by quorum
        for batches in self._open.values():
            latest = batches[-1].commits
            common_step[latest.quorum_id] = min(latest.last, common_step.get(latest.quorum_id, latest.last))

        taken = []
        still_open = {}
        for replica, (*older, newest) in self._open.items():
            taken += [(replica, batch.commits) for batch in older]
            common, rest = newest.commits.cut(common_step[newest.commits.quorum_id])
            if common:
                taken.append((replica, common))
            if rest:
                still_open[replica] = [_OpenBatch(newest.first_message, rest)]
        self._open = still_open
        return to_groups(taken)


def to_record(groups: Iterable[Group]) -> dict[str, Any]:
    """Returns the data of a `commits` event."""
    return {
        "groups": [
            {"replicas": to_ranges(replicas), "t": [round(batch.began, 3), round(batch.ended, 3)], **batch.to_data()}
            for replicas, batch in groups
        ]
    }


def from_record(event: Event) -> list[Group]:
    """Returns the groups of a `commits` event, skipping malformed ones."""
    result = []
    for group in event.data.get("groups", ()):
        try:
            began, ended = map(float, group["t"])
            result.append((from_ranges(group["replicas"]), Commits.of(group, began, ended)))
        except (KeyError, ValueError, TypeError, AttributeError):
            continue
    return result


MAX_BATCH_SECONDS = 60.0


def join_commits(events: Iterable[Event]) -> Iterator[Event]:
    """Merges `commit` events into `commits` events, so that an unbatched log takes less time and memory to process.

    Failed and retried commits, and the first commits of each attempt, pass through unchanged.
    """
    pending = OpenCommits()
    seen = Counter[int | None]()  # the ordinary commits of each replica's attempt
    began = 0.0  # the time of the first pending commit
    last = Event(0.0, Kind.COMMITS)  # the latest pending one
    for event in events:
        joins = False
        if event.kind is Kind.RANKS_STARTED:
            seen[event.replica] = 0
        elif _is_ordinary_commit(event):
            seen[event.replica] += 1
            joins = seen[event.replica] > UNBATCHED_COMMITS

        ends_batch = not joins or event.t - began > MAX_BATCH_SECONDS
        if pending and ends_batch:
            yield _take_as_event(pending, last)
        if not joins:
            yield event
            continue
        if not pending:
            began = event.t
        last = event
        assert event.replica is not None
        pending.add(event.replica, 0, from_event(event))
    if pending:
        yield _take_as_event(pending, last)


def _is_ordinary_commit(event: Event) -> bool:
    """Returns whether the event is a replica's vote that has succeeded at the first try."""
    if event.kind is not Kind.COMMIT or event.replica is None:
        return False
    return event.data.get("committed") is True and not event.data.get("again")


def _take_as_event(pending: OpenCommits, last: Event) -> Event:
    return Event(last.t, Kind.COMMITS, None, to_record(pending.take()), last.epoch)


def join_records(events: Iterable[Event]) -> Iterator[Event]:
    """Merges consecutive `commits` events, which reduces weeks of steady training to a few events."""
    pending: list[Group] = []
    last = Event(0.0, Kind.COMMITS)  # the latest event whose groups are pending
    for event in events:
        groups = from_record(event) if event.kind is Kind.COMMITS else []
        if pending:
            merged = _joined(pending, groups)
            if merged is None:
                yield replace(last, data=to_record(pending))
            else:
                groups = merged
        pending = groups
        last = event
        if not groups:
            yield event
    if pending:
        yield replace(last, data=to_record(pending))


def _joined(before: Sequence[Group], after: Sequence[Group]) -> list[Group] | None:
    """Merges each group with its continuation. Returns None unless every group has one."""
    if len(before) != len(after):
        return None
    result: list[Group] = []
    for (replicas, earlier), (next_replicas, later) in zip(before, after, strict=True):
        if replicas != next_replicas:
            return None
        merged = earlier.joined(later)
        if merged is None:
            return None
        result.append((replicas, merged))
    return result


def expand(events: Iterable[Event], attempts: dict[int | None, Any] | None = None) -> Iterator[Event]:
    """Replaces batched events with one event per commit or phase.

    `attempts` maps each replica to its attempt before these events, and is updated in place.
    """
    attempts = {} if attempts is None else attempts
    for event in events:
        if event.kind is Kind.RANKS_STARTED:
            attempts[event.replica] = event.data.get("attempt")
        if event.kind is Kind.PHASES:
            yield from phases.expand(event, attempts)
            continue
        if event.kind is not Kind.COMMITS:
            yield event
            continue
        per_replica = (
            expand_commits(replica, attempts.get(replica), batch, event.epoch)
            for replicas, batch in from_record(event)
            for replica in replicas
        )
        yield from heapq.merge(*per_replica, key=lambda commit: commit.t)


def expand_commits(replica: int, attempt: int | None, commits: Commits, epoch: int = 0) -> Iterator[Event]:
    """Yields a `commit` event for each vote in a batch."""
    common = {"attempt": attempt, "rank": 0, "committed": commits.committed, "quorum_id": commits.quorum_id}
    for step in range(commits.first, commits.last + 1):
        t, train_step = commits.at(step)
        tokens = commits.tokens if step == commits.last else None
        data = {"step": step, "train_step": train_step, "loss": commits.loss, "tokens": tokens, "lost": commits.lost}
        yield Event(t, Kind.COMMIT, replica, {**common, **data}, epoch)
