"""Commits that followed each other, told as one: a run in which all goes well says little, however long it goes on.

A replica's first commits of an attempt are told one by one, and so is each that is again. After that an agent joins
what follows on each other to `Commits`, and the controller joins those again, replica with replica, to one `commits`
record of the whole run. A record says exactly who committed which steps; of times, losses and tokens it has what a
report needs: first, last, mean and what was waited. Readers that want each commit get it back (`each`).

Times are in seconds on any one clock.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from slurm_ft.core import phases
from slurm_ft.core.events import Event, Kind, fast_replace, get_float, get_int, occurred_at
from slurm_ft.core.ranges import from_ranges, to_ranges

UNBATCHED_COMMITS = 16
"""Commits of an attempt."""
WAIT_FACTOR = 2.0
"""A step that takes so many times as long as usual has waited for something: see observe/goodput.py."""


@dataclass(frozen=True)
class Commits:
    """The votes on steps `first` to `last`, at the times `began` to `ended`.

    `train` are the training steps at the first and the last of them, `lost` is how many each covers at most. `loss` is
    the mean, `tokens` the number at the end. `waited` is what single steps took beyond twice the usual time. One that
    was not `committed` stands alone, and `error` says why.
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

    def __len__(self) -> int:
        return self.last - self.first + 1

    @property
    def step_seconds(self) -> float:
        """The usual time of a step; 0 where there was one only."""
        return max(0.0, self.ended - self.began - self.waited) / max(1, len(self) - 1)

    def joined(self, other: Commits, usual: float = 0.0) -> Commits | None:
        """This with the next ones, or None where they do not follow on it. `usual` is the time of a step where neither
        of them tells it."""
        if not (self.committed and other.committed):
            return None
        if (other.first, other.quorum_id) != (self.last + 1, self.quorum_id):
            return None
        if not math.isfinite(self.loss or 0.0) and math.isfinite(other.loss or 0.0):
            return None  # the mean would hide that the loss has recovered
        usual, pause = self.step_seconds or other.step_seconds or usual, other.began - self.ended
        waited = max(0.0, pause - WAIT_FACTOR * usual) if usual else 0.0
        train = (self.train or other.train or (0, 0))[0], (other.train or self.train or (0, 0))[1]
        return fast_replace(
            other,
            first=self.first,
            began=self.began,
            ended=max(self.ended, other.ended),
            train=train if self.train or other.train else None,
            lost=max(self.lost, other.lost),
            loss=_mean_loss(self, other),
            tokens=self.tokens if other.tokens is None else other.tokens,
            waited=self.waited + other.waited + waited,
        )

    def within(self, start: float, end: float) -> int:
        """How many of them were between these times, as if all had taken the same."""
        if start <= self.began and self.ended <= end:
            return len(self)
        step_seconds = (self.ended - self.began) / max(1, len(self) - 1)
        return max(0, int((min(end, self.ended) - max(start, self.began)) / step_seconds + 1)) if step_seconds else 0

    def at(self, step: int) -> tuple[float, int | None]:
        """When this step was committed, and the training step then, as if all had taken the same time."""
        part = (step - self.first) / max(1, len(self) - 1)
        train = None if self.train is None else round(self.train[0] + part * (self.train[1] - self.train[0]))
        return self.began + part * (self.ended - self.began), train

    def cut(self, last: int) -> tuple[Commits | None, Commits | None]:
        """What there is up to step `last`, and what comes after it; each None where there is nothing."""
        if last >= self.last:
            return self, None
        if last < self.first:
            return None, self
        (ended, train_end), (began, train_began) = self.at(last), self.at(last + 1)
        share = (last - self.first + 1) / len(self)
        before = fast_replace(self, last=last, ended=ended, tokens=None, waited=self.waited * share)
        after = fast_replace(self, first=last + 1, began=began, waited=self.waited * (1 - share))
        if self.train and train_end is not None and train_began is not None:
            before = fast_replace(before, train=(self.train[0], train_end))
            after = fast_replace(after, train=(train_began, self.train[1]))
        return before, after

    def to_data(self) -> dict[str, Any]:
        """Its fields but for the times. What is as usual is left out."""
        found: dict[str, Any] = {"steps": [self.first, self.last], "quorum_id": self.quorum_id}
        for name, usual in DEFAULTS.items():
            if (value := getattr(self, name)) != usual:
                found[name] = value
        return found

    @staticmethod
    def of(data: Mapping[str, Any], began: float, ended: float) -> Commits:
        """From `to_data`. Raises KeyError, ValueError or TypeError for what is none."""
        first, last = map(int, data["steps"])
        told = {name: PARSERS[name](data[name]) for name in DEFAULTS if data.get(name) is not None}
        return Commits(first, max(first, last), began, max(began, ended), get_int(data, "quorum_id"), **told)


DEFAULTS: Mapping[str, object] = {
    "committed": True, "train": None, "lost": 1, "loss": None, "tokens": None, "waited": 0.0, "error": "",
}  # fmt: skip
PARSERS: Mapping[str, Callable[[Any], Any]] = {
    "committed": lambda value: value is True,
    "train": lambda value: (int(value[0]), int(value[1])),
    "lost": lambda value: max(0, int(value)),
    "loss": float,
    "tokens": int,
    "waited": lambda value: max(0.0, float(value)),
    "error": str,
}


def from_event(event: Event) -> Commits:
    """What a `commit` event tells."""
    data, t, step = event.data, occurred_at(event), get_int(event.data, "step") or 0
    train_step = get_int(data, "train_step")
    return Commits(
        first=step,
        last=step,
        began=t,
        ended=t,
        quorum_id=get_int(data, "quorum_id"),
        committed=data.get("committed") is True,
        train=None if train_step is None else (train_step, train_step),
        lost=max(0, get_int(data, "lost") or 0),
        loss=get_float(data, "loss"),
        tokens=get_int(data, "tokens"),
    )


def _mean_loss(one: Commits, other: Commits) -> float | None:
    if one.loss is None or other.loss is None:
        return one.loss if other.loss is None else other.loss
    return (one.loss * len(one) + other.loss * len(other)) / (len(one) + len(other))


def mean(values: Iterable[tuple[float | None, int]]) -> float | None:
    """Of those that there are, each with its weight."""
    known = [(value, weight) for value, weight in values if value is not None]
    return sum(value * weight for value, weight in known) / sum(weight for _, weight in known) if known else None


# --- many replicas -------------------------------------------------------------------------------------------------


Group = tuple[tuple[int, ...], Commits]
"""Replicas that committed the same steps, and what is true of each of them."""


def to_groups(commits: Iterable[tuple[int, Commits]]) -> list[Group]:
    """Replicas with the same steps together. Their times, losses and tokens are means."""
    alike: dict[tuple[object, ...], dict[int, Commits]] = {}
    for replica, item in commits:
        key = item.first, item.last, item.quorum_id, item.committed, item.train, item.lost, item.error
        alike.setdefault(key, {})[replica] = item
    return [(tuple(sorted(items)), _mean(list(items.values()))) for items in alike.values()]


def _mean(items: Sequence[Commits]) -> Commits:
    count = len(items)
    loss, tokens = mean((item.loss, 1) for item in items), mean((item.tokens, 1) for item in items)
    return replace(
        items[0],
        began=sum(item.began for item in items) / count,
        ended=sum(item.ended for item in items) / count,
        loss=None if loss is None else float(f"{loss:.6g}"),
        tokens=None if tokens is None else round(tokens),
        waited=round(sum(item.waited for item in items) / count, 3),
    )


class OpenCommits:
    """Commits that are not in the log yet, by replica, each with the number of the news that told it."""

    def __init__(self) -> None:
        self._open: dict[int, list[tuple[int, Commits]]] = {}
        self._usual: dict[int, float] = {}

    def __bool__(self) -> bool:
        return bool(self._open)

    def add(self, replica: int, n: int, commits: Commits) -> None:
        items = self._open.setdefault(replica, [])
        together = items[-1][1].joined(commits, self._usual.get(replica, 0.0)) if items else None
        if together is None:
            items.append((n, commits))
        else:
            items[-1] = items[-1][0], together
            self._usual[replica] = together.step_seconds

    def first_message(self, replica: int) -> int | None:
        """The number of the first news that is not in the log, or None."""
        return self._open[replica][0][0] if replica in self._open else None

    def take(self, replica: int | None = None) -> list[Group]:
        """What there is of this replica, or of all."""
        taken = [replica] if replica is not None else list(self._open)
        return to_groups((r, commits) for r in taken for _, commits in self._open.pop(r, ()))

    def take_common(self) -> list[Group]:
        """What there is of all, up to the last step that all members of a quorum have told: so they stay together."""
        told: dict[int | None, int] = {}
        for *_, (_, newest) in self._open.values():
            told[newest.quorum_id] = min(newest.last, told.get(newest.quorum_id, newest.last))
        taken, left = [], dict[int, list[tuple[int, Commits]]]()
        for replica, (*before, (n, newest)) in self._open.items():
            taken += [(replica, commits) for _, commits in before]
            common, rest = newest.cut(told[newest.quorum_id])
            taken += [(replica, common)] if common else []
            if rest:
                left[replica] = [(n, rest)]
        self._open = left
        return to_groups(taken)


def to_record(groups: Iterable[Group]) -> dict[str, Any]:
    """The data of a `commits` event."""
    return {
        "groups": [
            {"replicas": to_ranges(replicas), "t": [round(item.began, 3), round(item.ended, 3)], **item.to_data()}
            for replicas, item in groups
        ]
    }


def from_record(event: Event) -> list[Group]:
    """The groups of a `commits` event; those that are damaged are left out."""
    found = []
    for group in event.data.get("groups", ()):
        try:
            began, ended = map(float, group["t"])
            found.append((from_ranges(group["replicas"]), Commits.of(group, began, ended)))
        except (KeyError, ValueError, TypeError, AttributeError):
            continue
    return found


MAX_BATCH_SECONDS = 60.0
"""Seconds whose commits are joined at most."""


def join_commits(events: Iterable[Event]) -> Iterator[Event]:
    """These events, with commits that were told one by one as `commits` records: a log of days that holds each commit
    alone is read in less time and memory. The first of each attempt and what was not usual stay as they are."""
    together, seen, began = OpenCommits(), Counter[int | None](), 0.0
    last = Event(0.0, Kind.COMMITS)
    for event in events:
        usual = event.kind is Kind.COMMIT and event.data.get("committed") is True and not event.data.get("again")
        seen[event.replica] += usual
        if event.kind is Kind.RANKS_STARTED:
            seen[event.replica] = 0
        joins = usual and event.replica is not None and seen[event.replica] > UNBATCHED_COMMITS
        if together and (not joins or event.t - began > MAX_BATCH_SECONDS):
            yield Event(last.t, Kind.COMMITS, None, to_record(together.take()), last.epoch)
        if not joins:
            yield event
            continue
        began, last = began if together else event.t, event
        assert event.replica is not None
        together.add(event.replica, 0, from_event(event))
    if together:
        yield Event(last.t, Kind.COMMITS, None, to_record(together.take()), last.epoch)


def join_records(events: Iterable[Event]) -> Iterator[Event]:
    """These events, with `commits` records that follow on each other as one: what a month of them tells is told by a
    few."""
    held: tuple[Event, list[Group]] | None = None
    for event in events:
        groups = from_record(event) if event.kind is Kind.COMMITS else []
        together = _joined(held[1], groups) if held and groups else None
        if held and together is None:
            yield replace(held[0], data=to_record(held[1]))
        if groups:
            held = event, together or groups
        else:
            held = None
            yield event
    if held:
        yield replace(held[0], data=to_record(held[1]))


def _joined(before: Sequence[Group], after: Sequence[Group]) -> list[Group] | None:
    """Each group with what it did next, or None where not all of them are there again."""
    found: list[Group] = []
    for (replicas, earlier), (again, later) in zip(before, after, strict=False):
        together = earlier.joined(later) if replicas == again else None
        if together is None:
            return None
        found.append((replicas, together))
    return found if len(before) == len(after) else None


def expand(events: Iterable[Event], attempts: dict[int | None, Any] | None = None) -> Iterator[Event]:
    """These events, with each commit and phase as one of its own: as if it had been told alone. `attempts` are those
    that ran before them, and is kept up to date."""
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
        alone = (expand_commits(replica, attempts.get(replica), item, event.epoch)
                 for replicas, item in from_record(event) for replica in replicas)  # fmt: skip
        yield from heapq.merge(*alone, key=lambda one: one.t)


def expand_commits(replica: int, attempt: int | None, commits: Commits, epoch: int = 0) -> Iterator[Event]:
    """An event for each of a replica's commits."""
    of_all = {"attempt": attempt, "rank": 0, "committed": commits.committed, "quorum_id": commits.quorum_id}
    for step in range(commits.first, commits.last + 1):
        t, train_step = commits.at(step)
        tokens = commits.tokens if step == commits.last else None
        data = {"step": step, "train_step": train_step, "loss": commits.loss, "tokens": tokens, "lost": commits.lost}
        yield Event(t, Kind.COMMIT, replica, {**of_all, **data}, epoch)
