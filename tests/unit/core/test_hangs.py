"""Hang detection."""

from __future__ import annotations

from dataclasses import replace

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.hangs import HangDetector, stuck_at_start
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.saves import PendingSave
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.step_times import StepTimes
from slurm_ft.core.timeouts import GRACE_FACTOR, startup_limit
from slurm_ft.core.training_hangs import FACTOR, Stall, StallLimits, at_fault_alone, at_fault_among_peers, hang_timeout
from slurm_ft.core.writes import Writes


def step_times(*moves: float) -> StepTimes:
    """Returns the step times of a replica that made progress at these times."""
    result = StepTimes(moves[0])
    for t in moves[1:]:
        result.moved(t)
    return result


NOBODY = frozenset[int]()
STEADY = tuple(float(t) for t in range(11))


def hanging(
    times: dict[int, StepTimes],
    training: frozenset[int],
    stepless: frozenset[int],
    alone: bool,
    now: float,
    hang_after: float,
    waiting: frozenset[int] = NOBODY,
) -> dict[int, float]:
    """Returns the replicas of `training` that are at fault, each with the seconds since its last progress."""
    stalls = [
        Stall(
            r, times[r], now - times[r].moved_at, is_stepless=r in stepless, is_waiting=r in waiting, is_awaited=False
        )
        for r in training
    ]
    limits = StallLimits(hang_after, times.values())
    suspects = at_fault_alone(stalls, limits) if alone else at_fault_among_peers(stalls, limits, bool(waiting), now)
    return {stall.replica: stall.seconds for stall in suspects}


def test_stalled_replica_hangs_if_its_peers_progress() -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY, *range(11, 50))}
    assert hanging(times, frozenset({0, 1}), NOBODY, False, 50.0, hang_after=30.0) == {0: 40.0}


def test_no_hang_before_the_timeout() -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY, *range(11, 40))}
    assert not hanging(times, frozenset({0, 1}), NOBODY, False, 39.0, hang_after=30.0)


def test_timeout_grows_with_the_step_time() -> None:
    slow = step_times(0.0, 100.0, 200.0, 300.0)
    assert hang_timeout(slow, [], 30.0) == 100.0 * FACTOR


def test_common_stall_is_not_a_hang() -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY)}
    assert not hanging(times, frozenset({0, 1}), NOBODY, False, 500.0, hang_after=30.0)


def test_peer_that_stalls_slightly_later_proves_no_hang() -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY), 2: step_times(*STEADY, 10.5)}
    assert not hanging(times, frozenset({0, 1, 2}), NOBODY, False, 40.2, hang_after=30.0)


@pytest.mark.parametrize("behind", [STEADY, (*STEADY, 10.5)])
def test_first_replica_to_resume_proves_no_hang(
    behind: tuple[float, ...],
) -> None:
    """The first replica reports its commit and its next training step in quick succession."""
    times = {0: step_times(*STEADY), 1: step_times(*STEADY), 2: step_times(*behind, 70.0, 70.001, 70.5)}
    assert not hanging(times, frozenset({0, 1, 2}), NOBODY, False, 70.5, hang_after=30.0)


def test_restarted_peer_that_moves_first_proves_no_hang() -> None:
    times = {0: step_times(*STEADY), 1: step_times(69.5, 70.0)}
    assert not hanging(times, frozenset({0, 1}), NOBODY, False, 70.0, hang_after=30.0)


@pytest.mark.parametrize("batch", [1, 100])
def test_fast_peer_that_just_resumed_proves_no_hang(batch: int) -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY)}
    for hundredth in range(0, 1500, batch):
        times[1].moved(40.0 + (hundredth + batch) / 100, batch, 0.01)
        assert not hanging(times, frozenset({0, 1}), NOBODY, False, 40.0 + (hundredth + batch) / 100, hang_after=30.0)
    times[1].moved(85.0, 3000, 0.01)
    assert hanging(times, frozenset({0, 1}), NOBODY, False, 85.0, hang_after=30.0) == {0: 75.0}


def test_replica_that_does_not_resume_with_its_peers_hangs() -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY, *range(70, 126, 5))}
    assert not hanging(times, frozenset({0, 1}), NOBODY, False, 125.0, hang_after=30.0)
    for t in range(130, 200, 5):
        times[1].moved(t)
    assert hanging(times, frozenset({0, 1}), NOBODY, False, 199.0, hang_after=30.0) == {0: 189.0}


def test_replica_may_wait_for_its_restarting_peer() -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY)}
    assert not hanging(times, frozenset({0}), NOBODY, False, 500.0, hang_after=30.0)


def test_only_replica_gets_the_longer_timeout() -> None:
    times = {0: step_times(*STEADY)}
    assert not hanging(times, frozenset({0}), NOBODY, True, 309.0, hang_after=30.0)  # it may be saving
    assert hanging(times, frozenset({0}), NOBODY, True, 311.0, hang_after=30.0) == {0: 301.0}


def test_checkpoint_phase_gets_the_longer_timeout() -> None:
    writer = step_times(*STEADY)
    peer = step_times(*STEADY, *range(11, 400))
    both = frozenset({0, 1})
    one = frozenset({0})
    assert not hanging({0: writer, 1: peer}, both, one, False, 309.0, hang_after=30.0)
    assert hanging({0: writer, 1: peer}, both, one, False, 400.0, hang_after=30.0) == {0: 390.0}
    slow = step_times(0.0, 100.0, 200.0, 300.0)
    assert not hanging({0: slow, 1: peer}, both, one, False, 300.0 + 100.0 * FACTOR, hang_after=30.0)


def test_waiting_for_a_checkpoint_is_not_a_hang() -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY, 10.5), 2: step_times(*STEADY, 11.0)}
    assert not hanging(times, frozenset({0, 1, 2}), frozenset({0}), False, 200.0, hang_after=30.0)


def test_new_replica_uses_the_step_time_of_its_peers() -> None:
    times = {0: step_times(0.0, 1.0), 1: step_times(*STEADY, *range(11, 50))}
    assert hanging(times, frozenset({0, 1}), NOBODY, False, 50.0, hang_after=30.0) == {0: 49.0}


def test_unknown_step_time_gets_the_longer_timeout() -> None:
    times = {0: step_times(0.0, 1.0)}
    assert not hanging(times, frozenset({0}), NOBODY, True, 300.0, hang_after=30.0)
    assert hanging(times, frozenset({0}), NOBODY, True, 302.0, hang_after=30.0) == {0: 301.0}


def test_restarting_replica_is_not_checked() -> None:
    assert not hanging({0: step_times(*STEADY)}, frozenset(), NOBODY, True, 1e6, hang_after=30.0)


@pytest.mark.parametrize(
    ("started", "joined", "peers_train", "hang_after", "stuck"),
    [
        (0.0, (), True, 300.0, True),
        (500.0, (), True, 300.0, False),  # the limit is twice --hang-after
        (900.0, (), True, 1.0, False),  # the limit is at least two minutes
        (0.0, (3,), True, 300.0, False),  # waits for its peers' next sync step
        (0.0, (), False, 300.0, False),  # nobody trains: they may all wait for the same thing
    ],
)
def test_hang_during_startup(
    started: float, joined: tuple[int, ...], peers_train: bool, hang_after: float, stuck: bool
) -> None:
    result = stuck_at_start({3: started}, joined, peers_train, 1000.0, startup_limit(hang_after))
    assert result == ({3: 1000.0 - started} if stuck else {})


HANG_AFTER = 10.0


def run(*states: State) -> RunState:
    return RunState(replicas=tuple(Replica(id=n, hosts=(f"h{n}",), state=state) for n, state in enumerate(states)))


def find_hung(*states: State, min_replicas: int, stalled: float) -> list[int]:
    """Returns the hung replicas after all training replicas have stalled for `stalled` seconds."""
    detector = HangDetector(HANG_AFTER, min_replicas)
    state = run(*states)
    for replica in state.replicas:
        if replica.state is State.TRAINING:
            detector.moved(replica.id, 0.0)
    return [number for number, _, _ in detector.find(state, RunProgress(), stalled, stalled)]


@pytest.mark.parametrize("others", [State.PARKED, State.RUNNING, State.LAUNCHING, State.DONE])
def test_hang_of_the_only_training_replica_is_detected(others: State) -> None:
    late = GRACE_FACTOR * HANG_AFTER + 1
    assert find_hung(State.TRAINING, others, min_replicas=1, stalled=late) == [0]
    assert find_hung(State.TRAINING, others, min_replicas=1, stalled=late - 2) == []


def test_no_hang_below_min_replicas() -> None:
    assert find_hung(State.TRAINING, State.PARKED, min_replicas=2, stalled=1e6) == []


def test_zero_disables_detection() -> None:
    detector = HangDetector(0.0, min_replicas=1)
    detector._timers.step_times = {0: StepTimes(0.0)}
    assert list(detector.find(run(State.TRAINING, State.RUNNING), RunProgress(), 1e6, 1e6)) == []


def test_detector_reports_the_stalled_replica() -> None:
    detector = HangDetector(HANG_AFTER, min_replicas=1)
    state = run(State.TRAINING, State.TRAINING)
    detector._timers.step_times = {0: step_times(*(t / 10 for t in range(250))), 1: step_times(0.0, 0.1, 0.2, 0.3)}
    ((number, seconds, _),) = detector.find(state, RunProgress(), 25.0, 25.0)
    assert (number, round(seconds, 1)) == (1, 24.7)


def test_one_of_the_stalled_holders_is_spared_until_its_peer_has_healed():
    detector = HangDetector(HANG_AFTER, min_replicas=1, outage_timeout=100.0)
    first, second, joiner = run(State.TRAINING, State.TRAINING, State.RUNNING).replicas
    state = RunState((replace(first, committed=9), replace(second, committed=9), joiner), uses_torchft=True)
    detector._timers.step_times = {0: step_times(0.0, 0.1, 0.2), 1: step_times(0.1, 0.2, 0.3)}
    detector.waits(2, 0, 1)
    assert [number for number, _, _ in detector.find(state, RunProgress(), 25.0, 25.0)] == [0]
    state = state.with_replica(replace(first, state=State.CLEARING))
    detector.came_back(1, 25.5)
    healed = state.with_replica(replace(joiner, state=State.TRAINING, committed=10))
    assert not list(detector.find(healed, RunProgress(), 26.0, 26.0)), "its own commit is still on the way"


@pytest.mark.parametrize(("being_written", "hung"), [("earlier", [1]), ("of-the-stop", [])])
def test_a_stalled_replica_blocks_a_stop_only_until_its_checkpoint_is_being_written(being_written, hung):
    detector = HangDetector(hang_after=300.0, min_replicas=1, save_within=60.0)
    write = Event(1.0, Kind.CHECKPOINT_STARTED, 0, {"id": being_written, "attempt": 0})
    save = PendingSave("of-the-stop", due=60.0, why="stop", attempts={0: 0, 1: 0})
    state = run(State.TRAINING, State.TRAINING)
    state = replace(state, uses_torchft=True, stop="requested", save=save, writes=Writes(open=(write,)))
    detector._timers.step_times = {0: step_times(0.0, 0.1, 0.2), 1: step_times(0.0, 0.1, 0.2)}
    detector.waits(0, 0, 1)
    assert [number for number, _, _ in detector.find(state, RunProgress(), 55.0, 55.0)] == hung


def test_a_long_wait_for_a_quorum_is_no_hang_when_it_ends():
    detector = HangDetector(HANG_AFTER, min_replicas=1)
    state = run(State.TRAINING, State.RUNNING)
    detector._timers.step_times = {0: step_times(0.0, 0.1, 0.2)}
    detector.waits(0, 0, 1)
    detector.waits(1, 0, 1)
    assert not list(detector.find(state, RunProgress(), 25.0, 25.0))
    detector.waits(0, 0, 0)
    assert not list(detector.find(state, RunProgress(), 26.0, 26.0))
    assert [number for number, _, _ in detector.find(state, RunProgress(), 27 + HANG_AFTER, 27 + HANG_AFTER)] == [0]


def test_peer_waiting_for_a_quorum_counts_as_progressing() -> None:
    detector = HangDetector(HANG_AFTER, min_replicas=1)
    state = run(State.TRAINING, State.TRAINING, State.RUNNING)
    detector._timers.step_times = {0: StepTimes(0.0), 1: StepTimes(0.1)}
    for step_times in detector._timers.step_times.values():
        step_times.moved(1.0)
        step_times.moved(1.1)
    assert list(detector.find(state, RunProgress(), 25.0, 25.0)) == []
    detector.waits(2, 0, 1)
    assert [number for number, _, _ in detector.find(state, RunProgress(), 25.0, 25.0)] == [0, 1]
    detector.waits(1, 0, 1)
    assert list(detector.find(state, RunProgress(), 9.0, 9.0)) == []
    ((number, seconds, _),) = detector.find(state, RunProgress(), 25.0, 25.0)
    assert (number, round(seconds, 1)) == (0, 23.9)
    detector.waits(0, 0, 1)
    assert list(detector.find(state, RunProgress(), 25.0, 25.0)) == [], "all replicas are waiting"
    for replica in (0, 1):
        detector.waits(replica, 0, 0)
    detector.started(2)
    assert list(detector.find(state, RunProgress(), 25.0, 25.0)) == [], "a restart clears the waiting flag"


def test_a_replica_waits_for_a_quorum_when_all_its_ranks_do() -> None:
    detector = HangDetector(HANG_AFTER, min_replicas=1)
    one, other = (Replica(id=n, hosts=("a", "b"), ranks_per_host=2, state=State.TRAINING) for n in (0, 1))
    for replica in (0, 1):
        detector._timers.step_times[replica] = StepTimes(0.0)
        detector._timers.step_times[replica].moved(1.0)
        detector._timers.step_times[replica].moved(1.1)
        detector.waits(replica, 0, 2)
    detector.waits(0, 1, 2)
    detector.waits(1, 1, 1)  # one of its ranks hangs
    ((number, _, _),) = detector.find(RunState(replicas=(one, other)), RunProgress(), 25.0, 25.0)
    assert number == 1


def test_deadlock_restarts_the_first_replica_to_stall() -> None:
    """Either restarted replicas wait for one hung replica, or all wait for each other."""
    late = GRACE_FACTOR * HANG_AFTER + 1
    for others in (State.RUNNING, State.TRAINING):
        detector = HangDetector(HANG_AFTER, min_replicas=2)
        state = run(State.TRAINING, others, others)
        detector._timers.step_times = {
            r.id: StepTimes(float(r.id)) for r in state.replicas if r.state is State.TRAINING
        }
        training = RunProgress()
        assert list(detector.find(state, training, late - 2, late - 2)) == []
        ((number, seconds, _),) = detector.find(state, training, late + 2, late + 2)
        assert (number, seconds) == (0, late + 2)
        detector.started(0)
        assert list(detector.find(run(State.RUNNING, others, others), training, late + 3, late + 3)) == []


def test_timers_reset_when_a_quorum_is_possible_again() -> None:
    detector = HangDetector(HANG_AFTER, min_replicas=2)
    late = GRACE_FACTOR * HANG_AFTER + 1
    detector._timers.step_times = {0: StepTimes(0.0)}
    assert list(detector.find(run(State.TRAINING, State.PARKED), RunProgress(), 1e5, 1e5)) == []
    both = run(State.TRAINING, State.RUNNING)
    assert list(detector.find(both, RunProgress(), 1e5 + 1, 1e5 + 1)) == []
    assert list(detector.find(both, RunProgress(), 1e5 + late, 1e5 + late)) == []
    assert [number for number, _, _ in detector.find(both, RunProgress(), 1e5 + late + 1, 1e5 + late + 1)] == [0]


def test_rank_that_outlives_the_others_times_out() -> None:
    """This also applies to a program that reports no progress."""
    detector = HangDetector(HANG_AFTER, 1)
    late = GRACE_FACTOR * HANG_AFTER + 1
    replica = Replica(id=0, hosts=("h0",), ranks_per_host=3, state=State.RUNNING)
    one, two = (RunState(replicas=(replace(replica, done_ranks=frozenset(done)),)) for done in ({0}, {0, 2}))
    assert list(detector.find(RunState(replicas=(replica,)), RunProgress(), 0.0, 0.0)) == []
    assert list(detector.find(one, RunProgress(), 10.0, 10.0)) == []
    assert list(detector.find(two, RunProgress(), 20.0, 20.0)) == []  # another exit resets the timer
    assert list(detector.find(two, RunProgress(), 10.0 + late, 10.0 + late)) == []
    ((number, seconds, message),) = detector.find(two, RunProgress(), 20.0 + late, 20.0 + late)
    assert (number, seconds) == (0, late)
    assert "exited with code 0" in message
    detector.started(0)
    assert list(detector.find(two, RunProgress(), 20.0 + late, 20.0 + late)) == []


@pytest.mark.parametrize("reports", [False, True])
def test_work_renews_the_timeout_of_a_finishing_rank(reports):
    detector = HangDetector(HANG_AFTER, 1)
    limit = GRACE_FACTOR * HANG_AFTER
    if reports:
        detector.moved(0, 0.0)
    phase = State.TRAINING if reports else State.RUNNING
    state = RunState(replicas=(Replica(0, ("h0",), ranks_per_host=2, state=phase, done_ranks=frozenset({1})),))
    assert not list(detector.find(state, RunProgress(), 0.0, 0.0))
    detector.worked(0, limit)
    assert not list(detector.find(state, RunProgress(), 2 * limit, 2 * limit))
    ((_, seconds, message),) = detector.find(state, RunProgress(), 2 * limit + 1, 2 * limit + 1)
    assert seconds == limit + 1
    assert 'report_phase("finished")' in message


@pytest.mark.parametrize("uses_torchft", [False, True])
def test_phase_that_the_hint_names_is_never_a_hang(uses_torchft):
    detector = HangDetector(HANG_AFTER, 1)
    detector.moved(0, 0.0)
    replica = Replica(0, ("h0",), 2, State.TRAINING, done_ranks=frozenset({1}), phases={0: "finished"})
    state = RunState(replicas=(replica,), uses_torchft=uses_torchft)
    for now in (0.0, 1e6):
        assert not list(detector.find(state, RunProgress(), now, now))


def test_replica_that_waits_for_the_next_quorum_does_not_hang() -> None:
    times = {0: step_times(*STEADY), 1: step_times(*STEADY, *range(11, 50))}
    assert hanging(times, frozenset({0, 1}), NOBODY, False, 50.0, hang_after=30.0, waiting=frozenset({0})) == {}


@pytest.mark.parametrize(("seconds", "waits", "hung"), [(2000, False, []), (4000, False, [1]), (4000, True, [])])
def test_joining_replica_hangs_unless_it_waits_for_its_peers(seconds, waits, hung):
    state = run(State.TRAINING, State.RUNNING)
    progress = RunProgress()
    detector = HangDetector(300, 1)
    progress.of(1).member = "replica_1"
    detector.waits(1, 0, 8 * waits)
    assert [
        number for number, *_ in detector.find(replace(state, uses_torchft=True), progress, seconds, seconds)
    ] == hung


@pytest.mark.parametrize("resent_reports", [0, 1])
def test_new_controller_takes_the_step_time_from_the_agents(resent_reports: int) -> None:
    replicas = tuple(Replica(number, ("node",), state=State.TRAINING, committed=8) for number in range(2))
    state = RunState(replicas, uses_torchft=True)
    detector = HangDetector(hang_after=30.0, min_replicas=1)
    for replica in replicas:
        detector.adopted(replica.id, 0.0)
        if resent_reports:
            detector.moved(replica.id, 1.0)
        detector.restore_step_time(replica.id, 2.0)
    detector.waits(1, 0, 1)
    assert not list(detector.find(state, RunProgress(), 39.0, 39.0))
    assert [number for number, _, _ in detector.find(state, RunProgress(), 42.0, 42.0)] == [0]
