"""Batching neither loses nor duplicates commits, and does not change the report."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.controller.loop import REPLICA_LOCAL
from slurm_ft.core.commits import Commits, OpenCommits, expand, from_record, join_commits, join_records, to_record
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.ranges import from_ranges, to_ranges
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from tests.support.histories import History, failed_run, healed_run


def single(step: int, t: float, quorum: int = 1, **more: object) -> Commits:
    return replace(Commits(step, step, t, t, quorum, train=(10 * step, 10 * step)), **more)


def joined(*items: Commits) -> Commits:
    first, *others = items
    for item in others:
        merged = first.joined(item)
        assert merged is not None
        first = merged
    return first


def test_consecutive_commits_merge() -> None:
    merged = joined(*(single(step, float(step), loss=float(step), tokens=100 * step) for step in range(5, 9)))
    assert merged == Commits(5, 8, 5.0, 8.0, 1, train=(50, 80), loss=6.5, tokens=800)


@pytest.mark.parametrize(
    "other", [single(7, 7.0), single(6, 6.0, quorum=2), single(6, 6.0, committed=False), single(5, 6.0)]
)
def test_gap_new_quorum_or_failed_vote_prevents_merging(other: Commits) -> None:
    assert single(5, 5.0).joined(other) is None


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_batch_with_a_nonfinite_loss_ends_when_the_loss_recovers(loss: float) -> None:
    batch = joined(single(4, 4.0, loss=2.0), single(5, 5.0, loss=loss), single(6, 6.0, loss=loss))
    assert batch.joined(single(7, 7.0, loss=2.0)) is None


def test_time_beyond_twice_the_step_time_counts_as_waiting() -> None:
    times = [0.0, 1.0, 2.0, 3.0, 13.0, 14.0]
    merged = joined(*(single(step, t) for step, t in enumerate(times)))
    assert (merged.waited, merged.step_seconds) == (8.0, pytest.approx(1.2))


@given(st.integers(0, 20), st.integers(1, 20), st.integers(-5, 50))
def test_cut_preserves_all_commits(first: int, count: int, at: int) -> None:
    batch = replace(
        single(first, float(first)), last=first + count - 1, ended=first + count - 1.0, train=(0, count - 1)
    )
    before, after = batch.cut(at)
    assert sum(len(part) for part in (before, after) if part) == count
    assert all(part.first > at for part in [after] if part) and all(part.last <= at for part in [before] if part)
    if before and after:
        assert before.joined(after) == batch


@given(st.sets(st.integers(0, 300)))
def test_replicas_are_written_as_ranges(numbers: set[int]) -> None:
    if numbers:
        assert from_ranges(to_ranges(sorted(numbers))) == tuple(sorted(numbers))


def random_messages(seed: int) -> Iterator[tuple[int, int, Commits]]:
    """Yields (replica, sequence number, commits) for 4 replicas in random order. One fails sync step 30."""
    rng = random.Random(seed)
    at = dict.fromkeys(range(4), 0)
    for n in range(200):
        replica = rng.randrange(4)
        count = rng.randint(1, 5)
        if at[replica] + count > 60:
            continue
        first = at[replica]
        at[replica] += count
        if replica == 2 and first <= 30 < at[replica]:
            if first < 30:
                yield replica, n, replace(single(first, float(first)), last=29, ended=29.0, train=None)
            yield replica, n, single(30, 30.0, committed=False)
            first = 31
        if first < at[replica]:
            yield (
                replica,
                n,
                replace(single(first, float(first)), last=at[replica] - 1, ended=at[replica] - 1.0, train=None),
            )


@pytest.mark.parametrize("seed", range(20))
def test_the_log_holds_each_commit_once_whenever_it_is_written(seed: int) -> None:
    rng = random.Random(seed)
    open_ = OpenCommits()
    log = list[Event]()
    expected = set()
    for replica, n, commits in random_messages(seed):
        expected |= {(replica, step, commits.committed) for step in range(commits.first, commits.last + 1)}
        open_.add(replica, n, commits)
        groups = rng.choice([list, open_.take_common, open_.take, lambda r=replica: open_.take(r)])()
        log += [Event(0.0, Kind.COMMITS, None, to_record(groups))] if groups else []
    log.append(Event(0.0, Kind.COMMITS, None, to_record(open_.take())))
    assert not open_
    for events in (log, list(join_records(log))):
        result = [(event.replica, event.data["step"], event.data["committed"]) for event in expand(events)]
        assert sorted(result) == sorted(expected)


@pytest.mark.parametrize("seed", range(10))
def test_join_commits_shrinks_the_log_without_loss(seed: int) -> None:
    rng = random.Random(seed)
    log = list[Event]()
    for replica in range(3):
        log.append(Event(0.0, Kind.RANKS_STARTED, replica, {"attempt": 1}))
    for step in range(1, 400):
        for replica in range(3):
            data = {"step": step, "committed": rng.random() > 0.002, "quorum_id": 1, "train_step": step, "attempt": 1}
            log.append(Event(step + replica / 10, Kind.COMMIT, replica, data))
        if step % 50 == 0:
            log.append(Event(step + 0.5, Kind.PROGRESS, 0, {"step": step}))
    short = list(join_commits(log))
    assert len(short) < len(log) / 8
    votes = [
        sorted((e.replica, e.data["step"], e.data["committed"]) for e in expand(events) if e.kind is Kind.COMMIT)
        for events in (log, short)
    ]
    assert votes[0] == votes[1]
    assert [event.t for event in short] == sorted(event.t for event in short)


def test_take_common_stops_at_the_slowest_member() -> None:
    open_ = OpenCommits()
    for replica, last in enumerate((9, 10, 12)):
        open_.add(replica, 5 + replica, replace(single(0, 0.0), last=last, ended=float(last), train=None))
    ((replicas, commits),) = open_.take_common()
    assert (replicas, commits.first, commits.last, commits.ended) == ((0, 1, 2), 0, 9, 9.0)
    assert [open_.first_message(replica) for replica in range(3)] == [None, 6, 7]
    assert {replicas: (c.first, c.last) for replicas, c in open_.take()} == {(1,): (10, 10), (2,): (10, 12)}


def test_malformed_groups_are_skipped() -> None:
    good = to_record([((0, 1), single(5, 5.0))])["groups"][0]
    groups = [good, {**good, "replicas": "x-3"}, {**good, "steps": [1]}, {**good, "t": None}, 7, None]
    assert [replicas for replicas, _ in from_record(Event(0.0, Kind.COMMITS, None, {"groups": groups}))] == [(0, 1)]


def test_nan_loss_survives_merging() -> None:
    assert math.isnan(joined(single(1, 1.0, loss=1.0), single(2, 2.0, loss=math.nan)).loss or 0.0)


def batched(events: list[Event]) -> list[Event]:
    """Returns the same run with all commits batched, except the first of each attempt."""
    result = list[Event]()
    open_ = OpenCommits()
    begun = set[tuple[int | None, int]]()
    for number, event in enumerate(events):
        key = (event.replica, event.data.get("attempt", 0))
        data = event.data
        if event.kind is Kind.COMMIT and key in begun and event.replica is not None:
            train = data["train_step"], data["train_step"]
            fields = {"committed": data["committed"], "tokens": data["tokens"], "lost": data["lost"]}
            commit = Commits(data["step"], data["step"], event.t, event.t, data["quorum_id"], train=train, **fields)
            open_.add(event.replica, number, commit)
            groups = open_.take_common() if number % 10 == 0 else []
            alone = []
        else:
            begun |= {key} if event.kind is Kind.COMMIT else set()
            groups = open_.take(event.replica if event.kind in REPLICA_LOCAL else None)
            alone = [event]
        result += [Event(event.t, Kind.COMMITS, None, to_record(groups))] if groups else []
        result += alone
    return result


def waiting_run() -> list[Event]:
    """Two replicas commit a step a second, and once wait for 30 s."""
    history = History(2)
    for replica in range(2):
        history.launch(0.1, replica).ranks(0.5, replica).joins(1.0, replica).progressed(2.0, replica)
        for step in range(60):
            history.commit(3.0 + step + 30 * (step >= 40), replica, step)
        history.done(95.0, replica)
    return history.ended(97.0).sorted()


@pytest.mark.parametrize("run", [healed_run, failed_run, waiting_run])
def test_batching_does_not_change_the_report(run: Callable[[], list[Event]]) -> None:
    events = run()
    alone, merged = (report.compute(Ledger(log)) for log in (events, batched(events)))
    assert merged.steps == alone.steps and merged.tokens == alone.tokens
    for name in ("basis", "possible", "useful", "waiting", "lost", "finished", "startup", "shutdown"):
        assert getattr(merged.goodput, name) == pytest.approx(getattr(alone.goodput, name), abs=0.01), name
    assert [incident.stages for incident in merged.incidents] == [incident.stages for incident in alone.incidents]
    assert [i.survivor_commits for i in merged.incidents] == [i.survivor_commits for i in alone.incidents]
