"""Who hangs, by progress alone, and in a run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from slurm_ft.core.hangs import FACTOR, GRACE_FACTOR, HangDetector, StepTimes, hang_timeout, hanging, stuck_at_start
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import Replica, RunState, State


def pace(*moves: float) -> StepTimes:
    """A replica that has moved at these times."""
    result = StepTimes(moves[0])
    for t in moves[1:]:
        result.moved(t)
    return result


NOBODY = frozenset[int]()
STEADY = tuple(float(t) for t in range(11))


def test_a_replica_that_stands_still_while_its_peers_move_hangs() -> None:
    paces = {0: pace(*STEADY), 1: pace(*STEADY, *range(11, 50))}
    assert hanging(paces, frozenset({0, 1}), NOBODY, False, 50.0, hang_after=30.0) == {0: 40.0}


def test_it_does_not_hang_before_its_patience_is_over() -> None:
    paces = {0: pace(*STEADY), 1: pace(*STEADY, *range(11, 40))}
    assert not hanging(paces, frozenset({0, 1}), NOBODY, False, 39.0, hang_after=30.0)


def test_slow_steps_have_more_patience_than_the_setting_says() -> None:
    slow = pace(0.0, 100.0, 200.0, 300.0)
    assert hang_timeout(slow, [], 30.0) == 100.0 * FACTOR


def test_when_all_stand_still_nobody_hangs() -> None:
    paces = {0: pace(*STEADY), 1: pace(*STEADY)}
    assert not hanging(paces, frozenset({0, 1}), NOBODY, False, 500.0, hang_after=30.0)


def test_peers_that_stopped_a_moment_later_wait_like_it_and_are_not_restarted() -> None:
    paces = {0: pace(*STEADY), 1: pace(*STEADY), 2: pace(*STEADY, 10.5)}
    assert not hanging(paces, frozenset({0, 1, 2}), NOBODY, False, 40.2, hang_after=30.0)


@pytest.mark.parametrize("behind", [STEADY, (*STEADY, 10.5)])
def test_of_replicas_that_have_all_waited_one_resumes_first_and_the_others_do_not_hang(
    behind: tuple[float, ...],
) -> None:
    """It tells at once that it has committed, and that its next step has begun."""
    paces = {0: pace(*STEADY), 1: pace(*STEADY), 2: pace(*behind, 70.0, 70.001, 70.5)}
    assert not hanging(paces, frozenset({0, 1, 2}), NOBODY, False, 70.5, hang_after=30.0)


def test_peers_that_wait_for_one_that_is_repaired_do_not_hang_when_it_moves_before_them() -> None:
    paces = {0: pace(*STEADY), 1: pace(69.5, 70.0)}
    assert not hanging(paces, frozenset({0, 1}), NOBODY, False, 70.0, hang_after=30.0)


@pytest.mark.parametrize("told", [1, 100])
def test_however_quick_its_steps_one_that_has_just_resumed_says_nothing_of_the_others(told: int) -> None:
    paces = {0: pace(*STEADY), 1: pace(*STEADY)}
    for hundredth in range(0, 1500, told):
        paces[1].moved(40.0 + (hundredth + told) / 100, told, 0.01)
        assert not hanging(paces, frozenset({0, 1}), NOBODY, False, 40.0 + (hundredth + told) / 100, hang_after=30.0)
    paces[1].moved(85.0, 3000, 0.01)
    assert hanging(paces, frozenset({0, 1}), NOBODY, False, 85.0, hang_after=30.0) == {0: 75.0}


def test_one_that_does_not_resume_with_the_others_hangs() -> None:
    paces = {0: pace(*STEADY), 1: pace(*STEADY, *range(70, 126, 5))}
    assert not hanging(paces, frozenset({0, 1}), NOBODY, False, 125.0, hang_after=30.0)
    for t in range(130, 200, 5):
        paces[1].moved(t)
    assert hanging(paces, frozenset({0, 1}), NOBODY, False, 199.0, hang_after=30.0) == {0: 189.0}


def test_a_replica_whose_only_peer_is_being_repaired_may_wait_for_it() -> None:
    paces = {0: pace(*STEADY), 1: pace(*STEADY)}
    assert not hanging(paces, frozenset({0}), NOBODY, False, 500.0, hang_after=30.0)


def test_a_replica_that_is_left_alone_has_only_its_own_pace() -> None:
    paces = {0: pace(*STEADY)}
    assert not hanging(paces, frozenset({0}), NOBODY, True, 309.0, hang_after=30.0)  # it may be saving
    assert hanging(paces, frozenset({0}), NOBODY, True, 311.0, hang_after=30.0) == {0: 301.0}


def test_one_that_says_that_it_writes_a_checkpoint_has_as_much_time_as_one_that_is_alone() -> None:
    writer, peer = pace(*STEADY), pace(*STEADY, *range(11, 400))
    both, one = frozenset({0, 1}), frozenset({0})
    assert not hanging({0: writer, 1: peer}, both, one, False, 309.0, hang_after=30.0)
    assert hanging({0: writer, 1: peer}, both, one, False, 400.0, hang_after=30.0) == {0: 390.0}
    slow = pace(0.0, 100.0, 200.0, 300.0)
    assert not hanging({0: slow, 1: peer}, both, one, False, 300.0 + 100.0 * FACTOR, hang_after=30.0)


def test_peers_that_wait_for_one_that_writes_a_checkpoint_do_not_hang() -> None:
    paces = {0: pace(*STEADY), 1: pace(*STEADY, 10.5), 2: pace(*STEADY, 11.0)}
    assert not hanging(paces, frozenset({0, 1, 2}), frozenset({0}), False, 200.0, hang_after=30.0)


def test_one_that_hangs_after_its_first_step_is_judged_by_its_peers_pace() -> None:
    paces = {0: pace(0.0, 1.0), 1: pace(*STEADY, *range(11, 50))}
    assert hanging(paces, frozenset({0, 1}), NOBODY, False, 50.0, hang_after=30.0) == {0: 49.0}


def test_start_up_is_not_a_step_and_a_replica_of_unknown_pace_has_more_patience() -> None:
    paces = {0: pace(0.0, 1.0)}
    assert not hanging(paces, frozenset({0}), NOBODY, True, 300.0, hang_after=30.0)
    assert hanging(paces, frozenset({0}), NOBODY, True, 302.0, hang_after=30.0) == {0: 301.0}


def test_a_replica_that_is_being_repaired_is_not_judged() -> None:
    assert not hanging({0: pace(*STEADY)}, frozenset(), NOBODY, True, 1e6, hang_after=30.0)


@pytest.mark.parametrize(
    ("started", "joined", "peers_train", "hang_after", "stuck"),
    [
        (0.0, (), True, 300.0, True),
        (500.0, (), True, 300.0, False),  # for 500 s only: it has twice --hang-after
        (900.0, (), True, 1.0, False),  # for 100 s only: imports and data may take two minutes
        (0.0, (3,), True, 300.0, False),  # it waits for its peers' next synchronisation
        (0.0, (), False, 300.0, False),  # nobody trains: they may all wait for the same thing
    ],
)
def test_one_that_never_begins_while_its_peers_train_hangs(
    started: float, joined: tuple[int, ...], peers_train: bool, hang_after: float, stuck: bool
) -> None:
    found = stuck_at_start({3: started}, joined, peers_train, 1000.0, hang_after)
    assert found == ({3: 1000.0 - started} if stuck else {})


HANG_AFTER = 10.0


def run(*states: State) -> RunState:
    return RunState(replicas=tuple(Replica(id=n, hosts=(f"h{n}",), state=one) for n, one in enumerate(states)))


def found(*states: State, min_replicas: int, still: float, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Those that hang when all that train have stood still for so many seconds."""
    watch = HangDetector(HANG_AFTER, min_replicas)
    state = run(*states)
    for replica in state.replicas:
        if replica.state is State.TRAINING:
            watch.moved(replica.id, 0.0)
    return [number for number, _, _ in watch.find(state, RunProgress(), still, still)]


@pytest.mark.parametrize("others", [State.PARKED, State.RUNNING, State.LAUNCHING, State.DONE])
def test_the_only_one_that_trains_is_found_in_the_end(monkeypatch: pytest.MonkeyPatch, others: State) -> None:
    late = GRACE_FACTOR * HANG_AFTER + 1
    assert found(State.TRAINING, others, min_replicas=1, still=late, monkeypatch=monkeypatch) == [0]
    assert found(State.TRAINING, others, min_replicas=1, still=late - 2, monkeypatch=monkeypatch) == []


def test_one_that_needs_a_peer_waits_for_it_as_long_as_it_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    assert found(State.TRAINING, State.PARKED, min_replicas=2, still=1e6, monkeypatch=monkeypatch) == []


def test_0_turns_it_off() -> None:
    watch = HangDetector(0.0, min_replicas=1)
    watch._paces = {0: StepTimes(0.0)}
    assert list(watch.find(run(State.TRAINING, State.RUNNING), RunProgress(), 1e6, 1e6)) == []


def test_the_watch_names_one_that_stands_still_beside_a_peer_that_moves() -> None:
    watch, state = HangDetector(HANG_AFTER, min_replicas=1), run(State.TRAINING, State.TRAINING)
    watch._paces = {0: pace(*(t / 10 for t in range(250))), 1: pace(0.0, 0.1, 0.2, 0.3)}
    ((number, seconds, _),) = watch.find(state, RunProgress(), 25.0, 25.0)
    assert (number, round(seconds, 1)) == (1, 24.7)


def test_one_for_which_the_others_wait_hangs_as_soon_as_if_they_moved() -> None:
    watch, state = HangDetector(HANG_AFTER, min_replicas=1), run(State.TRAINING, State.TRAINING, State.RUNNING)
    watch._paces = {0: StepTimes(0.0), 1: StepTimes(0.1)}
    for pace in watch._paces.values():
        pace.moved(1.0)
        pace.moved(1.1)
    assert list(watch.find(state, RunProgress(), 25.0, 25.0)) == []
    watch.waits(2, 0, 1)
    assert [number for number, _, _ in watch.find(state, RunProgress(), 25.0, 25.0)] == [0, 1]
    watch.waits(1, 0, 1)
    assert list(watch.find(state, RunProgress(), 9.0, 9.0)) == []
    ((number, seconds, _),) = watch.find(state, RunProgress(), 25.0, 25.0)
    assert (number, round(seconds, 1)) == (0, 23.9)
    watch.waits(0, 0, 1)
    assert list(watch.find(state, RunProgress(), 25.0, 25.0)) == [], "all wait: it is not one of them"
    for replica in (0, 1):
        watch.waits(replica, 0, 0)
    watch.started(2)
    assert list(watch.find(state, RunProgress(), 25.0, 25.0)) == [], "who is started again does not wait yet"


def test_a_replica_waits_for_a_quorum_when_all_its_ranks_do() -> None:
    watch = HangDetector(HANG_AFTER, min_replicas=1)
    one, other = (Replica(id=n, hosts=("a", "b"), ranks_per_host=2, state=State.TRAINING) for n in (0, 1))
    for replica in (0, 1):
        watch._paces[replica] = StepTimes(0.0)
        watch._paces[replica].moved(1.0)
        watch._paces[replica].moved(1.1)
        watch.waits(replica, 0, 2)
    watch.waits(0, 1, 2)
    watch.waits(1, 1, 1)  # one of its ranks hangs
    ((number, _, _),) = watch.find(RunState(replicas=(one, other)), RunProgress(), 25.0, 25.0)
    assert number == 1


def test_no_run_stands_still_for_ever() -> None:
    """One rank hangs while all others, just started again, have joined and wait for it; or all wait for each other."""
    late = GRACE_FACTOR * HANG_AFTER + 1
    for others in (State.RUNNING, State.TRAINING):
        watch = HangDetector(HANG_AFTER, min_replicas=2)
        state = run(State.TRAINING, others, others)
        watch._paces = {r.id: StepTimes(float(r.id)) for r in state.replicas if r.state is State.TRAINING}
        training = RunProgress()
        assert list(watch.find(state, training, late - 2, late - 2)) == []
        ((number, seconds, _),) = watch.find(state, training, late + 2, late + 2)
        assert (number, seconds) == (0, late + 2)
        watch.started(0)
        assert list(watch.find(run(State.RUNNING, others, others), training, late + 3, late + 3)) == []


def test_one_that_had_to_wait_for_a_host_is_not_blamed_when_its_peer_is_back() -> None:
    watch, late = HangDetector(HANG_AFTER, min_replicas=2), GRACE_FACTOR * HANG_AFTER + 1
    watch._paces = {0: StepTimes(0.0)}
    assert list(watch.find(run(State.TRAINING, State.PARKED), RunProgress(), 1e5, 1e5)) == []
    both = run(State.TRAINING, State.RUNNING)
    assert list(watch.find(both, RunProgress(), 1e5 + 1, 1e5 + 1)) == []
    assert list(watch.find(both, RunProgress(), 1e5 + late, 1e5 + late)) == []
    assert [number for number, _, _ in watch.find(both, RunProgress(), 1e5 + late + 1, 1e5 + late + 1)] == [0]


def test_a_rank_whose_siblings_have_long_ended_well_is_not_waited_for_for_ever() -> None:
    """Also in a program that reports nothing."""
    watch, late = HangDetector(HANG_AFTER, 1), GRACE_FACTOR * HANG_AFTER + 1
    replica = Replica(id=0, hosts=("h0",), ranks_per_host=3, state=State.RUNNING)
    one, two = (RunState(replicas=(replace(replica, done_ranks=frozenset(done)),)) for done in ({0}, {0, 2}))
    assert list(watch.find(RunState(replicas=(replica,)), RunProgress(), 0.0, 0.0)) == []
    assert list(watch.find(one, RunProgress(), 10.0, 10.0)) == []
    assert list(watch.find(two, RunProgress(), 20.0, 20.0)) == []  # one more has ended: the time begins anew
    assert list(watch.find(two, RunProgress(), 10.0 + late, 10.0 + late)) == []
    ((number, seconds, words),) = watch.find(two, RunProgress(), 20.0 + late, 20.0 + late)
    assert (number, seconds) == (0, late)
    assert "ended well" in words
    watch.started(0)
    assert list(watch.find(two, RunProgress(), 20.0 + late, 20.0 + late)) == []
