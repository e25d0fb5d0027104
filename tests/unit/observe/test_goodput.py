import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.transitions import fold
from slurm_ft.observe.goodput import Goodput, measure
from slurm_ft.observe.ledger import Ledger
from tests.support.histories import T0, History, failed_run, healed_run


def goodput(events: list[Event]) -> Goodput:
    return measure(Ledger(events))


def one_replica(*times: float, end: float | None = None) -> History:
    """Returns a run whose only replica starts training at 1 s and commits at each of `times`."""
    h = History(1).launch(0.1, 0).ranks(0.5, 0).joins(0.6, 0).progressed(1.0, 0)
    for step, t in enumerate(times):
        h.commit(t, 0, step)
    return h if end is None else h.done(end, 0).ended(end + 1)


def test_run_without_failures_has_full_goodput() -> None:
    result = goodput(one_replica(2, 3, 4, 5, 6, end=7).sorted())
    assert result.percent == pytest.approx(100.0)
    assert (result.startup, result.shutdown) == (pytest.approx(1.0), pytest.approx(2.0))


def test_downtime_reduces_goodput() -> None:
    result = goodput(healed_run())
    assert result.possible == pytest.approx(60.0)
    assert result.lost == pytest.approx(0.3)  # from the last commit to the kill
    assert result.away == pytest.approx(3.7)
    assert result.percent == pytest.approx(100 * 56 / 60)


def test_steps_that_were_not_committed_are_lost() -> None:
    h = one_replica(2, 3).commit(5.0, 0, 2, committed=False, lost=2).commit(6.0, 0, 2)
    result = goodput(h.sorted())
    assert (result.useful, result.lost) == (pytest.approx(3.0), pytest.approx(2.0))


def test_retried_commits_are_not_lost() -> None:
    h = one_replica(2, 3).commit(5.0, 0, 2, committed=False, lost=2).commit(6.0, 0, 2, lost=2, again=True)
    result = goodput(h.sorted())
    assert (result.useful, result.lost) == (pytest.approx(5.0), pytest.approx(0.0))


def test_steps_committed_twice_count_once() -> None:
    """Every replica was killed: the run fell back to step 0 and did steps 0 and 1 again."""
    h = one_replica(2, 3).killed(3.02, 0).cleared(3.1, 0).ranks(3.2, 0, 2, "in place").progressed(4.0, 0, 2)
    for step, t in enumerate((5, 6, 7)):
        h.commit(t, 0, step, attempt=2)
    result = goodput(h.sorted())
    assert result.useful == pytest.approx(2.0 + 1.0)
    assert result.lost == pytest.approx(2.0)


def test_time_beyond_twice_the_median_counts_as_waiting() -> None:
    result = goodput(one_replica(2, 3, 4, 5, 15, 16).sorted())
    assert result.waiting == pytest.approx(8.0)
    assert result.useful == pytest.approx(7.0)


def test_failed_run_is_measured_until_its_end() -> None:
    result = goodput(failed_run())
    assert result.possible == pytest.approx(2 * 11.5)
    assert result.shutdown is None


def test_queue_time_is_excluded_but_resume_time_counts() -> None:
    first = one_replica(2, 3).sorted()
    second = one_replica(2, 3).sorted()
    shifted = [Event(event.t + 1000, event.kind, event.replica, dict(event.data)) for event in second]
    for event in shifted:
        if event.kind is Kind.COMMIT:
            event.data["step"] += 2  # type: ignore[index]
    result = goodput(first + shifted)
    assert result.possible == pytest.approx(2.0 + 3.0)
    assert result.useful == pytest.approx(4.0)
    assert result.away == pytest.approx(1.0)


def test_a_run_that_never_trained_has_no_goodput() -> None:
    assert goodput([]).percent is None
    assert goodput(History(2).launch(0.1, 0).sorted()).percent is None


def test_progress_basis_counts_repeated_steps_once() -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1.0, 0)
    for t, step in ((1.0, 0), (6.0, 5), (11.0, 10)):
        h.at(t, Kind.PROGRESS, 0, attempt=1, step=step, loss=1.0, tokens=step)
    h.killed(12.0, 0, age=0.0).cleared(12.1, 0).ranks(12.2, 0, 2, "in place")
    for t, step in ((13.0, 5), (23.0, 15)):  # resumed from its checkpoint at step 5
        h.at(t, Kind.PROGRESS, 0, attempt=2, step=step, loss=1.0, tokens=step)
    h.done(23.5, 0, 2).ended(24)
    result = goodput(h.sorted())
    assert result.basis == "progress"
    assert result.useful == pytest.approx(10.0 + 5.0)
    assert result.lost == pytest.approx(1.0 + 5.0)
    assert result.away == pytest.approx(1.0)


def test_time_basis_does_not_count_failed_attempts() -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1.0, 0).killed(5.0, 0, age=0.0).cleared(5.1, 0)
    h.ranks(5.2, 0, 2, "in place").progressed(6.0, 0, 2)
    assert goodput(h.sorted()).useful == 0.0
    assert goodput(h.sorted()).basis == "time"


def test_a_script_that_reports_nothing_at_all_is_measured_by_its_time() -> None:
    h = History(1).launch(0.1, 0).ranks(1.0, 0).killed(3.0, 0, age=0.0).cleared(3.1, 0).ranks(4.0, 0, 2, "in place")
    h.at(11.0, Kind.RANK_DONE, 0, attempt=2, rank=0)
    h.at(11.0, Kind.RUN_ENDED, None, code=0, why="")
    result = goodput(h.sorted())
    assert (result.basis, result.useful, result.possible) == ("time", pytest.approx(7.0), pytest.approx(10.0))


def test_replica_that_exits_early_counts_as_finished() -> None:
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).progressed(1.0, replica)
        h.at(1.0, Kind.PROGRESS, replica, attempt=1, step=0).at(11.0, Kind.PROGRESS, replica, attempt=1, step=10)
    h.done(11.0, 0).at(21.0, Kind.PROGRESS, 1, attempt=1, step=20).done(21.0, 1).ended(22.0)
    result = goodput(h.sorted())
    assert (result.useful, result.finished, result.away) == (pytest.approx(30), pytest.approx(10), pytest.approx(0))


REPLICA = st.integers(0, 2)
TIME = st.floats(0, 100, allow_nan=False)
ATTEMPT = st.integers(1, 3)
ANYTHING = st.one_of(
    st.builds(lambda t, r, a: (t, Kind.RANKS_STARTED, r, {"attempt": a, "rung": "in place"}), TIME, REPLICA, ATTEMPT),
    st.builds(lambda t, r, a: (t, Kind.PROGRESSED, r, {"attempt": a}), TIME, REPLICA, ATTEMPT),
    st.builds(
        lambda t, r, a, s, c, age: (t, Kind.COMMIT, r, {"attempt": a, "step": s, "committed": c, "age": age}),
        TIME, REPLICA, ATTEMPT, st.integers(-1, 20), st.booleans(), st.floats(-5, 50),
    ),
    st.builds(
        lambda t, r, a, s: (t, Kind.PROGRESS, r, {"attempt": a, "step": s}), TIME, REPLICA, ATTEMPT, st.integers(-1, 50)
    ),
    st.builds(
        lambda t, r, a, age: (t, Kind.RANK_FAILED, r, {"attempt": a, "what": "x", "age": age}),
        TIME, REPLICA, ATTEMPT, st.floats(0, 50),
    ),
    st.builds(
        lambda t, r, a, p: (t, Kind.PHASE, r, {"attempt": a, "rank": 0, "phase": p}),
        TIME, REPLICA, ATTEMPT, st.sampled_from(["checkpoint", "train"]),
    ),
    st.builds(lambda t, r: (t, Kind.CLEARING, r, {}), TIME, REPLICA),
    st.builds(lambda t, r: (t, Kind.AGENT_CLEARED, r, {"attempt": 1, "index": 0, "port": 1}), TIME, REPLICA),
    st.builds(lambda t, r, a: (t, Kind.RANK_DONE, r, {"attempt": a, "rank": 0}), TIME, REPLICA, ATTEMPT),
    st.builds(lambda t, r: (t, Kind.AGENT_JOINED, r, {"step": 1, "index": 0, "port": 1}), TIME, REPLICA),
)  # fmt: skip
SESSION = st.tuples(st.lists(ANYTHING, min_size=5, max_size=40), st.sampled_from([None, 0, 1]))


def session(items: list[tuple], code: int | None, start: float) -> list[Event]:
    """Returns the events of a job in which three replicas start three attempts each, followed by arbitrary `items`."""
    h = History(3)
    for replica in range(3):
        h.launch(0.0, replica).ranks(0.4, replica)
        for attempt in (2, 3):
            h.events.append(Event(T0 + 0.5, Kind.RANKS_STARTED, replica, {"attempt": attempt, "rung": "in place"}))
    h.events += [Event(T0 + t, kind, replica, data) for t, kind, replica, data in items]
    if code is not None:
        h.ended(101, code)
    return [Event(event.t + start, event.kind, event.replica, event.data) for event in h.events]


@given(st.lists(SESSION, min_size=1, max_size=2), st.booleans())
@settings(max_examples=200, deadline=None)
def test_categories_add_up_for_arbitrary_events(sessions: list[tuple], in_order: bool) -> None:
    events: list[Event] = []
    for number, (items, code) in enumerate(sessions):
        result = session(items, code, 200.0 * number)
        events += sorted(result, key=lambda event: event.t) if in_order else result
    ledger = Ledger(events)
    assert ledger.state == fold(events)  # the ledger's shortcut for quorum events is safe
    measured = measure(ledger)
    assert measured.percent is None or 0.0 <= measured.percent <= 100.0
    parts = (measured.useful, measured.waiting, measured.lost, measured.finished, measured.away, measured.planned)
    assert all(part >= 0.0 for part in parts)
    assert sum(parts) == pytest.approx(measured.possible, abs=1e-3)


def restarted_run(**state: object) -> History:
    """Returns a run without step reports that trains from 10 to 50 s, is killed, and trains again from 60 to 100 s."""
    h = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(10.0, 0).killed(50.0, 0).cleared(51.0, 0)
    h.ranks(52.0, 0, 2, "in place").at(60.0, Kind.PROGRESSED, 0, attempt=2, **state)
    return h.done(100.0, 0, 2).ended(100.3)


def test_work_before_the_resumed_checkpoint_is_useful() -> None:
    result = goodput(restarted_run(source="disk", saved=T0 + 40.0).sorted())
    assert (result.basis, result.possible) == ("time", pytest.approx(90.3))
    assert (result.useful, result.lost) == (pytest.approx(70.0), pytest.approx(10.0, abs=0.1))
    from_scratch = goodput(restarted_run(source="none").sorted())
    assert (from_scratch.useful, from_scratch.lost) == (pytest.approx(40.0), pytest.approx(40.0, abs=0.1))


def test_restart_from_scratch_is_reported() -> None:
    ledger = Ledger(restarted_run(source="none").sorted())
    (incident,) = ledger.incidents.all
    assert incident.outcome == "healed"
    assert "scratch: no checkpoint was loaded" in incident.source_description


def test_commit_reported_after_the_failure_does_not_overlap_the_next_attempt() -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1, 0).commit(2, 0, 1).killed(5, 0).commit(10, 0, 2)
    h.at(6, Kind.RANKS_STARTED, 0, attempt=2, rung="in place").at(7, Kind.PROGRESSED, 0, attempt=2)
    measured = measure(Ledger(h.commit(12, 0, 3, attempt=2).sorted()))
    assert (measured.useful, measured.possible) == pytest.approx((11, 11))


def test_time_basis_counts_attempts_whose_state_was_kept() -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1.0, 0).killed(5.0, 0, age=0.0).cleared(5.1, 0)
    h.ranks(5.2, 0, 2, "in place").at(5.5, Kind.PHASE, 0, attempt=2, phase="healed", source="snapshot", source_step=9)
    h.progressed(6.0, 0, 2).at(9.0, Kind.JIT_ENDED, 0, attempt=2, complete=True, step=15)
    h.at(9.0, Kind.RUN_ENDED, None, code=143, why="")
    result = goodput(h.sorted())
    assert (result.basis, result.useful, result.lost) == ("time", pytest.approx(4.0 + 3.0), 0.0)


def one_step_a_second() -> History:
    """Returns a run that reports step 1 at 1 s, and step 25 at 25 s."""
    h = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1, 0)
    for step in (1, 25):
        h.at(step, Kind.PROGRESS, 0, attempt=1, step=step, first_step=1)
    return h


@pytest.mark.parametrize(("first_step", "repeated"), [(1, 25), (21, 5), (26, 0)])
def test_steps_repeated_before_the_first_sample_are_lost(first_step: int, repeated: int) -> None:
    h = one_step_a_second().killed(25, 0, age=0.0).cleared(26, 0).ranks(27, 0, 2, "in place").progressed(30, 0, 2)
    h.at(30 + repeated + 15, Kind.PROGRESS, 0, attempt=2, step=40, first_step=first_step)
    result = goodput(h.sorted())
    assert (result.useful, result.lost) == pytest.approx((24 + 15, repeated))


def test_hang_is_not_useful_although_the_rank_wakes_while_it_is_stopped() -> None:
    h = one_step_a_second().killed(125, 0, age=100.0, hung=True)
    h.at(126, Kind.PROGRESS, 0, attempt=1, step=26, first_step=1).cleared(127, 0).ranks(128, 0, 2, "in place")
    h.progressed(130, 0, 2).at(140, Kind.PROGRESS, 0, attempt=2, step=36, first_step=27)
    result = goodput(h.sorted())
    assert (result.useful, result.away) == pytest.approx((24 + 10, 105))
