"""State transitions, decisions and exit codes. tests/simulations/stories has complete scenarios."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.controller.dispatch import is_out_of_sync
from slurm_ft.core.actions import ClearRanks, EndRun, EndStep, LaunchStep, SaveAndStop, StartRanks, TakeSpare
from slurm_ft.core.decide import decide, explain, is_steady, restart_due
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.known_errors import STORAGE
from slurm_ft.core.replica_transitions import TRANSITIONS
from slurm_ft.core.restart_levels import used
from slurm_ft.core.rollback_state import Rollback
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import BY_STEP, FINAL, IN_PLACE, Failure, Outage, Replica, RunState, State
from slurm_ft.core.transitions import fold, observe
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED

S = State
K = Kind
POLICY = Policy()
CRASH = Failure(100.0, "rank 0 was killed by SIGKILL", rank=0, attempt=3)

DATA: dict[Kind, dict[str, Any]] = {
    K.STEP_LAUNCHED: {"step": 3, "pid": 99},
    K.AGENT_JOINED: {"step": 2, "index": 0, "port": 20000, "address": "10.0.0.1", "step_id": "7.2"},
    K.RANKS_STARTED: {"attempt": 4, "rung": ""},
    K.PROGRESSED: {"attempt": 3},
    K.RANK_FAILED: {"attempt": 3, "rank": 0, "what": "rank 0 was killed by SIGKILL"},
    K.RANK_DONE: {"attempt": 3, "rank": 0},
    K.CLEARING: {"attempt": 3},
    K.AGENT_CLEARED: {"attempt": 3, "index": 0, "port": 20001},
    K.AGENT_LOST: {"step": 2, "index": 0, "what": "silent"},
    K.STEP_ENDING: {"step": 2, "then": "STOPPED", "why": "because"},
    K.STEP_EXITED: {"step": 2, "code": 1, "what": "the step exited with code 1"},
    K.HOST_UNFIT: {"step": 2, "index": 0, "host": "a", "what": "0 of 8 GPUs were found"},
    K.HOST_FIT: {"host": "a"},
    K.HOST_PLACED: {"host": "a", "node": "gpu7"},
    K.LAUNCHER: {"attempt": 3, "stage": 1, "ranks_per_host": 8},
    K.HOST_REPLACED: {"bad": "a", "spare": "s"},
    K.COMMIT: {"attempt": 3, "committed": True},
    K.PHASE: {"attempt": 3, "rank": 0, "phase": "checkpoint"},
    K.MOVE_PROBED: {"attempt": 3, "methods": ["peers"]},
    K.MOVE_STARTED: {"id": "m", "attempt": 3, "hosts": {"a": "Slurm drains a"}, "method": "peers"},
    K.JOB_JOINED: {"job": "j", "job_id": "7", "hosts": ["x", "y"]},
    K.JOB_LEAVING: {"job": "j", "cause": "requested", "why": "job 7 leaves", "within": 60.0},
    K.JOB_LEFT: {"job": "j"},
    K.REPLICA_PLACED: {"hosts": ["x", "y"]},
    K.JOB_SUBMITTED: {"job_id": "7", "nodes": 2},
    K.JOB_WITHDRAWN: {"job_id": "7"},
    K.SUBMISSION_FAILED: {"why": "sbatch has failed"},
    K.SUBMISSION_LIMIT: {"reached": True},
    K.LOSS_ROSE: {"first": 44, "last": 64, "level": 1.0, "limit": 2.0, "loss": 9.0},
    K.ROLLBACK_STARTED: asdict(Rollback("r", 40, 44)),
    K.ROLLED_BACK: asdict(Rollback("r", 40, 44)),
    K.RUN_ENDED: {"code": 0},
    K.STOP_REQUESTED: {"why": "stop", "code": 143},
    K.RUN_STARTED: {"replicas": [["a"]], "ranks_per_host": 1},
}

TABLE = {
    S.PENDING: {
        K.STEP_LAUNCHED: S.LAUNCHING, K.HOST_REPLACED: S.PENDING, K.DELAYED: S.PENDING, K.STEP_ENDING: S.STOPPED,
        K.PARKED: S.PARKED,
    },
    S.PARKED: {K.HOST_REPLACED: S.PENDING, K.STRANDED: S.PARKED, K.STEP_ENDING: S.STOPPED},
    S.LAUNCHING: {
        K.AGENT_JOINED: S.READY, K.AGENT_LOST: S.LOST, K.STEP_EXITED: S.PENDING, K.STEP_ENDING: S.ENDING,
        K.HOST_UNFIT: S.LOST,
    },
    S.READY: {
        K.RANKS_STARTED: S.RUNNING, K.AGENT_LOST: S.LOST, K.STEP_EXITED: S.PENDING, K.STEP_ENDING: S.ENDING,
        K.DELAYED: S.READY,
    },
    S.RUNNING: {
        K.AGENT_UNREACHABLE: S.RUNNING, K.AGENT_RECONNECTED: S.RUNNING, K.LAUNCHER: S.RUNNING,
        K.PROGRESSED: S.TRAINING, K.RANK_FAILED: S.BROKEN, K.RANK_DONE: S.FINISHED, K.AGENT_LOST: S.LOST,
        K.STEP_EXITED: S.PENDING, K.STEP_ENDING: S.ENDING,
        K.MEMORY_SHORT: S.RUNNING,
    },
    S.TRAINING: {
        K.AGENT_UNREACHABLE: S.TRAINING, K.AGENT_RECONNECTED: S.TRAINING, K.LAUNCHER: S.TRAINING,
        K.RANK_FAILED: S.BROKEN, K.RANK_DONE: S.FINISHED, K.AGENT_LOST: S.LOST, K.STEP_EXITED: S.PENDING,
        K.STEP_ENDING: S.ENDING,
        K.MEMORY_SHORT: S.TRAINING,
    },
    S.BROKEN: {
        K.CLEARING: S.CLEARING, K.AGENT_LOST: S.LOST, K.STEP_EXITED: S.PENDING, K.STEP_ENDING: S.ENDING,
        K.AGENT_CLEARED: S.READY,  # the previous controller crashed before logging CLEARING
        K.MEMORY_SHORT: S.BROKEN,
    },
    S.CLEARING: {
        K.AGENT_CLEARED: S.READY, K.AGENT_LOST: S.LOST, K.STEP_EXITED: S.PENDING, K.STEP_ENDING: S.ENDING,
        K.HOST_UNFIT: S.LOST,
        K.MEMORY_SHORT: S.CLEARING,
    },
    S.LOST: {K.STEP_EXITED: S.PENDING, K.AGENT_LOST: S.LOST, K.STEP_ENDING: S.ENDING},
    S.FINISHED: {K.STEP_EXITED: S.DONE, K.STEP_ENDING: S.ENDING},
    S.ENDING: {K.STEP_EXITED: S.FAILED, K.AGENT_LOST: S.ENDING, K.STEP_ENDING: S.ENDING},
    S.DONE: {},
    S.FAILED: {},
    S.STOPPED: {},
}  # fmt: skip


def in_state(state: State, **changes: Any) -> Replica:
    """Returns a one-rank replica in this state, in its third attempt and second job step."""
    exists = state not in FINAL | {S.PENDING, S.PARKED}
    known: dict[str, Any] = {"agents": {}, "addresses": {}}
    if exists and state is not S.LAUNCHING:
        known["addresses"] = {0: "10.0.0.1"}
    if state in (S.READY, S.RUNNING, S.TRAINING, S.FINISHED):
        known["agents"] = {0: 20000}
    known |= {"then": S.FAILED if state is S.ENDING else S.PENDING, "pid": 42 if exists else None}
    return Replica(0, ("a",), 1, state, 100.0, attempt=3, step=2, **(known | changes))


def after(replica: Replica, kind: Kind, **data: Any) -> Replica:
    state = RunState((replica,), started=1.0)
    return observe(state, Event(200.0, kind, 0, {**DATA.get(kind, {}), **data})).replicas[0]


# --- the table ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize("state", State)
def test_transitions_match_the_table(state: State, kind: Kind) -> None:
    if kind is K.RUN_STARTED:  # resets the state
        return
    before = in_state(state)
    now = after(before, kind)
    if kind in TABLE[state]:
        assert now.state is TABLE[state][kind]
    elif kind is K.REPLICA_VACATED and state in (S.PENDING, S.PARKED):
        assert (now.state, now.hosts) == (S.PARKED, ())
    elif kind is K.REPLICA_PLACED and state in (S.PARKED, S.FAILED):
        assert (now.state, now.hosts) == (S.PENDING, ("x", "y"))
    else:
        if kind in (K.JIT_STARTED, K.JIT_ENDED):  # a write outlasts the states of its attempt
            assert now.jit.writing is (kind is K.JIT_STARTED)
            now = replace(now, jit=before.jit)
        assert now.has_saved_weights is (kind is K.WEIGHTS_SAVED)
        now = replace(now, has_saved_weights=False)
        assert replace(now, committed=before.committed, phases=before.phases) == before


def test_table_covers_all_transitions() -> None:
    assert {s: set(kinds) for s, kinds in TRANSITIONS.items()} == {s: set(kinds) for s, kinds in TABLE.items()}


@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize("state", State)
def test_counters_never_decrease(state: State, kind: Kind) -> None:
    if kind is K.RUN_STARTED:
        return
    before = in_state(state, failures=4)
    now = after(before, kind)
    assert now.attempt >= before.attempt
    assert now.step >= before.step
    assert now.failures >= before.failures


@pytest.mark.parametrize("kind", [K.PROGRESSED, K.RANK_FAILED, K.RANK_DONE, K.AGENT_CLEARED, K.COMMIT, K.PHASE])
@pytest.mark.parametrize("state", State)
def test_event_of_an_older_attempt_is_ignored(state: State, kind: Kind) -> None:
    before = in_state(state)
    assert after(before, kind, attempt=2) == before


@pytest.mark.parametrize("kind", [K.AGENT_JOINED, K.AGENT_LOST, K.STEP_EXITED])
@pytest.mark.parametrize("state", State)
def test_event_of_an_older_job_step_is_ignored(state: State, kind: Kind) -> None:
    before = in_state(state)
    assert after(before, kind, step=1) == before


@pytest.mark.parametrize("replica", [None, -1, 1, 99])
@pytest.mark.parametrize("kind", Kind)
def test_event_of_an_unknown_replica_is_ignored(kind: Kind, replica: int | None) -> None:
    if kind is K.RUN_STARTED:
        return
    state = RunState((in_state(S.RUNNING),))
    assert observe(state, Event(1.0, kind, replica, DATA.get(kind, {}))).replicas == state.replicas


def test_only_the_first_stop_counts() -> None:
    state = fold(
        [
            Event(1.0, K.RUN_STARTED, None, DATA[K.RUN_STARTED]),
            Event(2.0, K.STOP_REQUESTED, None, {"why": "time limit", "code": 75}),
            Event(3.0, K.STOP_REQUESTED, None, {"why": "SIGTERM", "code": 143}),
        ]
    )
    assert (state.stop, state.stop_code) == ("time limit", 75)


def test_user_stop_overrides_the_time_limit() -> None:
    state = RunState((in_state(S.TRAINING),))
    for why, reason, code in (("time limit", "other", 75), ("stop", "user_stop", 143), ("SIGTERM", "other", 143)):
        state = observe(state, Event(1.0, K.STOP_REQUESTED, None, {"why": why, "reason_code": reason, "code": code}))
    assert (state.stop, state.stop_code) == ("stop", 143)


def test_connected_agent_marks_its_node_healthy() -> None:
    state = RunState((in_state(S.LAUNCHING),), unhealthy={"a": "no GPU", "b": "no GPU"})
    joined = {"step": state.replicas[0].step, "index": 0, "host": "a", "port": 1, "address": ""}
    assert observe(state, Event(1.0, K.AGENT_JOINED, 0, joined)).unhealthy == {"b": "no GPU"}


def test_a_new_session_begins_with_new_replicas() -> None:
    ended = RunState((in_state(S.FAILED),), stop="x", ended=1, uses_torchft=True, first_done=3.0)
    state = observe(ended, Event(9.0, K.RUN_STARTED, None, DATA[K.RUN_STARTED]))
    assert state == RunState((Replica(0, ("a",), since=9.0),), started=9.0)


def test_progress_resets_the_failure_streak() -> None:
    now = after(in_state(S.RUNNING, streak=4), K.PROGRESSED)
    assert (now.streak, now.ever_joined) == (0, True)


def test_first_report_of_each_launcher_sets_the_ranks_per_node() -> None:
    replica = after(in_state(S.RUNNING), K.LAUNCHER, stage=1, ranks_per_host=8)
    assert replica.ranks_per_host == 8
    assert after(replica, K.LAUNCHER, stage=1, ranks_per_host=4) == replica

    replica = after(replica, K.LAUNCHER, stage=2, ranks_per_host=2)
    assert replica.ranks_per_host == 2
    assert replica.rank_counts == (1, 8, 2)


def test_launch_timeout_is_a_failure() -> None:
    now = after(in_state(S.LAUNCHING), K.STEP_ENDING, then="PENDING", why="1 agents did not connect within 120 s")
    assert now.failure is not None and now.failure.launch
    assert now.streak == 1


# --- decisions ---------------------------------------------------------------------------------------------------


def choice(replica: Replica, now: float = 200.0, policy: Policy = POLICY, **run: Any) -> tuple[Any, str]:
    state = RunState((replica,), **run)
    actions, reasons = decide(now, state, policy)
    return (actions[0] if actions else None), explain(now, state, reasons)[0]


def test_nothing_is_decided_for_a_run_that_is_over_or_has_not_begun() -> None:
    assert decide(1.0, RunState((in_state(S.RUNNING),), ended=0), POLICY) == ([], {})
    assert decide(1.0, RunState(), POLICY) == ([], {})


@pytest.mark.parametrize(
    ("state", "action"),
    [
        (S.PENDING, LaunchStep(0)),
        (S.LAUNCHING, None),
        (S.READY, StartRanks(0, 4, "")),
        (S.RUNNING, None),
        (S.TRAINING, None),
        (S.BROKEN, ClearRanks(0)),
        (S.CLEARING, None),
        (S.FINISHED, EndStep(0, S.DONE, "all ranks exited with code 0", 30.0)),
        (S.ENDING, None),
    ],
)
def test_action_for_each_state_without_failures(state: State, action: object) -> None:
    assert choice(in_state(state), now=101.0)[0] == action


@pytest.mark.parametrize("state", State)
def test_every_state_has_a_status_message(state: State) -> None:
    assert choice(in_state(state, failure=CRASH), now=101.0)[1]


@pytest.mark.parametrize("state", sorted(set(State) - FINAL))
def test_a_stop_ends_every_replica_whatever_it_is_doing(state: State) -> None:
    action, reason = choice(in_state(state, failure=CRASH), stop="it got SIGTERM")
    if state is S.ENDING:
        assert action is None
    elif state is S.FINISHED:
        assert action == EndStep(0, S.DONE, "all ranks exited with code 0", 30.0)
    else:
        assert (action.then, action.why, reason) == (S.STOPPED, "it got SIGTERM", "it got SIGTERM")
        assert action.grace == (30.0 if state in (S.RUNNING, S.TRAINING) else 5.0)


@pytest.mark.parametrize(
    ("streak", "seconds"), [(0, 0.0), (1, 0.0), (2, 1.0), (3, 2.0), (4, 4.0), (6, 16.0), (7, 30.0), (5000, 30.0)]
)
def test_backoff_doubles_up_to_the_maximum(streak: int, seconds: float) -> None:
    assert restart_due(in_state(S.READY, failure=CRASH, streak=streak), POLICY) == 100.0 + seconds


def test_restart_is_not_due_before_the_replica_is_ready() -> None:
    assert restart_due(replace(in_state(S.READY, failure=CRASH, streak=2), since=140.0), POLICY) == 140.0


@given(st.lists(st.floats(0, 1000)), st.floats(0, 1000), st.floats(1, 1000))
def test_budget_counts_restarts_of_its_level_within_the_window(times: list[float], ago: float, window: float) -> None:
    now = 1000.0 + ago
    restarts = tuple((t, level) for t in times for level in (IN_PLACE, BY_STEP))
    count = used(now, restarts, IN_PLACE, Budget(3, window), now)
    assert count == len([t for t in times if t > now - window or now - t < window])


@given(st.lists(st.floats(0, 1000)), st.floats(0, 1000))
def test_restarts_since_the_last_progress_never_expire(times: list[float], progressed: float) -> None:
    restarts = tuple((t, IN_PLACE) for t in times)
    count = used(1e6, restarts, IN_PLACE, Budget(3, 1.0), progressed)
    assert count == len([t for t in times if t > progressed])


def test_restart_levels_escalate() -> None:
    policy = Policy(in_place=Budget(2, 600.0), step=Budget(1, 600.0), backoff=0.0)
    replica = in_state(S.READY, failure=CRASH, streak=1)
    assert choice(replica, policy=policy)[0] == StartRanks(0, 4, IN_PLACE)
    replica = replace(replica, restarts=((90.0, IN_PLACE), (95.0, IN_PLACE)))
    assert choice(replica, policy=policy)[0] == EndStep(0, S.PENDING, CRASH.what, 5.0)
    pending = replace(replica, state=S.PENDING, pid=None, agents={})
    assert choice(pending, policy=policy)[0] == LaunchStep(0)
    replica = replace(replica, restarts=(*replica.restarts, (99.0, BY_STEP)))
    action, reason = choice(replica, policy=policy)
    assert action == EndStep(0, S.FAILED, f"{CRASH.what}; restart budget exhausted after 3 restarts", 5.0)
    assert reason == action.why


def test_ranks_in_a_new_job_step_are_not_an_in_place_restart() -> None:
    replica = in_state(S.READY, failure=CRASH, restarts=((150.0, BY_STEP),), streak=1)
    assert choice(replica)[0] == StartRanks(0, 4, "")


def test_level_with_zero_budget_is_skipped() -> None:
    policy = Policy(in_place=Budget(0, 600.0), step=Budget(0, 600.0))
    action, _ = choice(in_state(S.READY, failure=CRASH, streak=1), policy=policy)
    assert (action.then, action.grace) == (S.FAILED, 5.0)


@pytest.mark.parametrize(("passed", "ended"), [(119.9, False), (120.0, True)])
def test_launch_timeout(passed: float, ended: bool) -> None:
    action, reason = choice(in_state(S.LAUNCHING), now=100.0 + passed)
    assert (action == EndStep(0, S.PENDING, "1 agents did not connect within 120 s", 5.0)) is ended
    assert ended or reason == "job step launched; waiting for 1 of 1 agents to connect"


def failed_and_others(left: int, failed: int) -> RunState:
    replicas = [in_state(S.FAILED, ever_joined=True)] * failed + [in_state(S.TRAINING)] * left
    return RunState(tuple(replace(replica, id=number) for number, replica in enumerate(replicas)))


@pytest.mark.parametrize(("left", "failed", "fewest"), [(3, 0, 3), (2, 1, 2), (1, 3, 1)])
def test_run_continues_with_enough_replicas(left: int, failed: int, fewest: int) -> None:
    assert decide(1.0, failed_and_others(left, failed), Policy(min_replicas=fewest))[0] == []


@pytest.mark.parametrize(("left", "failed", "fewest"), [(2, 1, 3), (1, 3, 2)])
def test_with_fewer_than_min_replicas_the_others_are_stopped(left: int, failed: int, fewest: int) -> None:
    actions, _ = decide(1.0, failed_and_others(left, failed), Policy(min_replicas=fewest))
    why = f"only {left} of {left + failed} replicas are left and --min-replicas is {fewest}"
    assert actions == [SaveAndStop(EXIT_FAILED, why, 600.0)]


def test_a_replica_that_is_being_given_up_counts_as_lost_already() -> None:
    giving_up = in_state(S.ENDING, then=S.FAILED)
    state = RunState((giving_up, replace(in_state(S.TRAINING), id=1)))
    actions, _ = decide(1.0, state, Policy(min_replicas=2))
    assert [type(action) for action in actions] == [SaveAndStop]


# --- the end of a run that trains one model together -------------------------------------------------------------


@pytest.mark.parametrize("state", sorted(set(State) - FINAL - {S.RUNNING, S.TRAINING, S.FINISHED, S.ENDING, S.PARKED}))
def test_a_replica_that_does_not_train_is_not_waited_for_when_its_peers_are_done(state: State) -> None:
    action, _ = choice(in_state(state, failure=CRASH), uses_torchft=True, first_done=199.0)
    assert (action.then, action.why) == (S.STOPPED, "other replicas finished the training")


@pytest.mark.parametrize(
    ("attempt", "committed", "passed", "ended"),
    [
        (1, None, 59.0, False),
        (1, None, 60.0, True),
        (2, 99, 59.0, False),
        (2, 98, 600.0, False),  # may be writing the last checkpoint
        (2, None, 0.0, False),  # the report of its heal may still be in flight
        (2, None, 2.5, True),  # no peer is left to heal from
        (2, 3, 1.5, False),  # its last commits may still be in flight
        (2, 3, 2.5, True),  # restarted too late, and trains alone from scratch
    ],
)
def test_grace_period_after_a_peer_has_finished(
    attempt: int, committed: int | None, passed: float, ended: bool
) -> None:
    replica = replace(
        in_state(S.TRAINING), attempt=attempt, committed=committed, failure=CRASH if attempt > 1 else None
    )
    finished = replace(in_state(S.DONE), id=1, committed=99)
    state = RunState((replica, finished), started=0.0, uses_torchft=True, first_done=200.0)
    actions, _ = decide(200.0 + passed, state, Policy())
    assert bool(actions) is ended


@pytest.mark.parametrize("departure", [K.RANK_DONE, K.MEMBER_LEFT])
@pytest.mark.parametrize(("passed", "ended"), [(9.0, False), (11.0, True)])
def test_grace_period_begins_anew_when_the_last_partner_leaves(departure: Kind, passed: float, ended: bool) -> None:
    first = replace(in_state(S.TRAINING), committed=98, failure=None)  # the report of its last commit is in flight
    partner = replace(first, id=1, hosts=("b",), committed=99)
    finished = replace(in_state(S.DONE), id=2, committed=99)
    state = RunState((first, partner, finished), uses_torchft=True, first_done=200.0)
    state = observe(state, Event(300.0, departure, 1, {"attempt": 3, "rank": 0}))
    actions, _ = decide(300.0 + passed, state, Policy(min_replicas=2))
    assert any(action.replica == 0 for action in actions if isinstance(action, EndStep)) is ended


@pytest.mark.parametrize(
    ("min_replicas", "peer_has_saved", "stopped"), [(2, False, []), (1, False, [1]), (2, True, [0, 1])]
)
def test_late_starter_stays_while_replica_0_needs_it_for_a_result(
    min_replicas: int, peer_has_saved: bool, stopped: list[int]
) -> None:
    first = replace(in_state(S.TRAINING), since=201.0, committed=50, failure=None)
    finished = replace(in_state(S.DONE), id=2, committed=99, has_saved_weights=peer_has_saved)
    state = RunState((first, replace(first, id=1), finished), uses_torchft=True, first_done=200.0)
    actions, _ = decide(300.0, state, Policy(min_replicas=min_replicas))
    assert [action.replica for action in actions if isinstance(action, EndStep)] == stopped


Update = tuple[Kind, dict[str, Any]]
COMMITTED: Update = (K.COMMIT, {"attempt": 3, "step": 99, "committed": True})
WRITES: Update = (K.PHASE, {"attempt": 3, "phase": "checkpoint"})
TRAINS: Update = (K.PHASE, {"attempt": 3, "phase": "train"})
FAILS: Update = (K.RANK_FAILED, {"attempt": 3})
ENDS: Update = (K.STEP_ENDING, {"then": "STOPPED", "why": "it is late"})
GIVEN_UP: tuple[Update, ...] = (ENDS, (K.STEP_EXITED, {}))


def ended_after_its_peer(*updates: Update, peer_has_saved: bool = True) -> EndRun:
    """Returns how the run ends if replica 1 finished at sync step 99 and replica 0 has these events."""
    finished = replace(in_state(S.DONE), id=1, committed=99, has_saved_weights=peer_has_saved)
    state = RunState((in_state(S.TRAINING), finished), started=0.0, uses_torchft=True, first_done=200.0)
    for kind, data in updates:
        state = observe(state, Event(250.0, kind, 0, data))
    (end,), _ = decide(300.0, state, Policy())
    assert isinstance(end, EndRun)
    return end


@pytest.mark.parametrize("failure", [FAILS, (K.AGENT_LOST, {"host": "a"}), (K.STEP_EXITED, {"code": 1})])
def test_interrupted_last_checkpoint_fails_the_run(failure: Update) -> None:
    end = ended_after_its_peer(COMMITTED, WRITES, failure, *GIVEN_UP)
    assert end.code == EXIT_FAILED
    assert end.why == "1 of 2 replicas finished, but replica 0 did not finish writing the last checkpoint"


@pytest.mark.parametrize(("step", "why"), [
    (97, "1 of 2 replicas finished; replica 0 exited at sync step 97 of 99 with different weights"),
    (98, "2 of 2 replicas finished"),
])  # fmt: skip
def test_replica_that_exits_behind_does_not_count_as_finished(step: int, why: str) -> None:
    committed = (K.COMMIT, {"attempt": 3, "step": step, "committed": True})
    end = ended_after_its_peer(committed, (K.RANK_DONE, {"rank": 0}), (K.STEP_EXITED, {"code": 0}))
    assert (end.code, end.why) == (EXIT_DONE, why)


EXITS: tuple[Update, ...] = ((K.RANK_DONE, {"rank": 0}), (K.STEP_EXITED, {"code": 0}))
MISSES_LAST_STEP: Update = (K.COMMIT, {"attempt": 3, "step": 98, "committed": True})
RESTARTS: tuple[Update, ...] = (
    (K.CLEARING, {}),
    (K.AGENT_CLEARED, {"index": 0, "port": 1}),
    (K.RANKS_STARTED, {"attempt": 4}),
)


@pytest.mark.parametrize(
    ("updates", "code"),
    [
        pytest.param((COMMITTED, *EXITS), EXIT_DONE, id="final weights"),
        pytest.param((MISSES_LAST_STEP, (K.WEIGHTS_SAVED, {"attempt": 3}), *EXITS), EXIT_DONE, id="saved"),
        pytest.param((MISSES_LAST_STEP, (K.WEIGHTS_SAVED, {"attempt": 2}), *EXITS), EXIT_FAILED, id="earlier attempt"),
        pytest.param((MISSES_LAST_STEP, *EXITS), EXIT_FAILED, id="behind"),
        pytest.param((COMMITTED, FAILS, *GIVEN_UP), EXIT_FAILED, id="lost"),
        pytest.param(
            (COMMITTED, (K.WEIGHTS_SAVED, {}), FAILS, *GIVEN_UP), EXIT_FAILED, id="lost after one rank's save"
        ),
    ],
)
def test_exit_code_0_needs_replica_0_if_no_peer_has_saved(updates: tuple[Update, ...], code: int) -> None:
    end = ended_after_its_peer(*updates, peer_has_saved=False)
    assert (end.code, "submit the run again" in end.why) == (code, code == EXIT_FAILED)


@pytest.mark.parametrize(
    ("commit", "failure", "later", "code"),
    [
        pytest.param(COMMITTED, {"code": 1}, GIVEN_UP, EXIT_FAILED, id="raises"),
        pytest.param(COMMITTED, {"code": 1}, (*RESTARTS, (K.RANK_FAILED, {}), *GIVEN_UP), EXIT_FAILED, id="restarted"),
        pytest.param(COMMITTED, {"code": 1}, (*RESTARTS, *EXITS), EXIT_DONE, id="succeeds the next time"),
        pytest.param(MISSES_LAST_STEP, {"code": 1}, GIVEN_UP, EXIT_DONE, id="during the training"),
        pytest.param(COMMITTED, {"code": -9, "signal": "SIGKILL"}, GIVEN_UP, EXIT_DONE, id="killed"),
        pytest.param(COMMITTED, {"code": 137}, GIVEN_UP, EXIT_DONE, id="killed behind a wrapper"),
    ],
)
def test_error_of_replica_0_after_the_last_step_fails_the_run(
    commit: Update, failure: dict[str, Any], later: tuple[Update, ...], code: int
) -> None:
    end = ended_after_its_peer(commit, (K.RANK_FAILED, {"attempt": 3, "what": "KeyError", **failure}), *later)
    assert (end.code, "after the last step: KeyError" in end.why) == (code, code == EXIT_FAILED)


def test_restart_does_not_hide_an_interrupted_last_checkpoint() -> None:
    end = ended_after_its_peer(COMMITTED, WRITES, FAILS, *RESTARTS, *EXITS)
    assert (end.code, end.why[:24]) == (EXIT_FAILED, "2 of 2 replicas finished")


@pytest.mark.parametrize(
    "updates",
    [
        (COMMITTED, FAILS),  # it wrote nothing
        (COMMITTED, WRITES, TRAINS, FAILS),
        (COMMITTED, WRITES, ENDS, TRAINS),  # finished writing after the stop
        # Exited with code 0 while in the checkpoint phase.
        (COMMITTED, WRITES, (K.RANK_DONE, {"attempt": 3, "rank": 0})),
        ((K.COMMIT, {"step": 50, "committed": True}), WRITES, FAILS),  # an old checkpoint, superseded by the peers
    ],
)
def test_run_succeeds_if_the_last_checkpoint_is_intact(updates: tuple[Update, ...]) -> None:
    assert ended_after_its_peer(*updates, *GIVEN_UP).code == EXIT_DONE


def test_stop_during_the_last_checkpoint_keeps_its_exit_code() -> None:
    stop = (K.STOP_REQUESTED, {"why": "the time limit is near", "code": 75})
    assert ended_after_its_peer(COMMITTED, WRITES, stop, *GIVEN_UP).code == 75


def test_later_commit_ends_the_checkpoint_phase() -> None:
    further = (K.COMMIT, {"attempt": 3, "step": 100, "committed": True})
    assert ended_after_its_peer(COMMITTED, WRITES, further, FAILS, *GIVEN_UP).code == EXIT_DONE


def test_failed_launch_does_not_count_as_an_interrupted_checkpoint() -> None:
    state = RunState((in_state(S.TRAINING), replace(in_state(S.TRAINING), id=1)))
    state = apply(state, (0, COMMITTED), (0, WRITES), (0, (K.STEP_EXITED, {"code": 1})), (1, WRITES), (1, TRAINS))
    launched = (K.STEP_LAUNCHED, {"step": 3, "pid": 5})
    assert apply(state, (0, launched), (0, (K.STEP_EXITED, {"step": 3, "code": 1}))).interrupted_write is None


def test_complete_checkpoint_supersedes_an_interrupted_one() -> None:
    state = RunState((replace(in_state(S.TRAINING), ranks_per_host=2), replace(in_state(S.TRAINING), id=1)))
    state = apply(state, (1, WRITES), (1, COMMITTED), (1, FAILS))
    assert state.interrupted_write == (1, 99)
    other_rank = (K.PHASE, {**WRITES[1], "rank": 1})
    state = apply(state, (1, TRAINS), (0, WRITES), (0, other_rank), (0, TRAINS))
    assert state.interrupted_write == (1, 99)  # a stale event, and only one of two ranks has finished
    assert apply(state, (0, (K.PHASE, {**TRAINS[1], "rank": 1}))).interrupted_write is None


def apply(state: RunState, *updates: tuple[int, Update]) -> RunState:
    for replica, (kind, data) in updates:
        state = observe(state, Event(250.0, kind, replica, data))
    return state


def test_parked_replica_resumes_when_both_nodes_return() -> None:
    missing = replace(in_state(S.PENDING, suspects=("a", "b"), failure=CRASH), hosts=("a", "b", "c"))
    state = RunState((missing, replace(in_state(S.TRAINING), id=1, hosts=("d",))))
    state = observe(state, Event(1.0, K.PARKED, 0, {"why": "x"}))
    for host, then in (("b", S.PARKED), ("a", S.PENDING)):
        state = observe(state, Event(2.0, K.HOST_RETURNED, None, {"host": host}))
        (take,) = [action for action in decide(3.0, state, Policy())[0] if isinstance(action, TakeSpare)]
        assert (take.bad, take.spare) == (host, host)
        state = observe(state, Event(4.0, K.HOST_REPLACED, 0, {"bad": take.bad, "spare": take.spare}))
        assert (state.replicas[0].state, state.replicas[0].hosts, state.spares) == (then, ("a", "b", "c"), ())


def test_independent_replica_continues_after_a_peer_has_finished() -> None:
    assert choice(in_state(S.TRAINING), now=1e6, uses_torchft=False, first_done=1.0)[0] is None


# --- the verdict -------------------------------------------------------------------------------------------------

NEVER_UP = in_state(S.FAILED, failure=replace(CRASH, launch=True))
NO_PROGRESS = in_state(S.FAILED, failure=CRASH)
HAD_TRAINED = in_state(S.FAILED, failure=CRASH, ever_joined=True)
RELAUNCH_FAILED = in_state(S.FAILED, failure=replace(CRASH, launch=True), ever_joined=True)
DONE = in_state(S.DONE)
STOPPED = in_state(S.STOPPED)


@pytest.mark.parametrize(
    ("replicas", "fewest", "stop", "code"),
    [
        ([DONE, DONE], 2, 0, 0),
        ([DONE, HAD_TRAINED], 1, 0, 1),  # one of two independent replicas failed
        ([DONE, STOPPED], 2, 0, 1),  # its node never returned
        ([STOPPED, STOPPED], 2, 0, 1),  # both did
        ([DONE, HAD_TRAINED], 2, 0, 1),
        ([HAD_TRAINED, NO_PROGRESS], 1, 0, 1),
        ([HAD_TRAINED, STOPPED], 2, 0, 1),
        ([NO_PROGRESS], 1, 0, 93),
        ([NO_PROGRESS, NEVER_UP], 1, 0, 93),
        ([NEVER_UP, NEVER_UP], 1, 0, 97),
        ([NEVER_UP, HAD_TRAINED], 1, 0, 1),
        ([RELAUNCH_FAILED], 1, 0, 1),  # it had trained, and then its host died
        ([STOPPED, STOPPED], 1, 143, 143),
        ([STOPPED, NO_PROGRESS], 1, 75, 75),
        ([DONE, DONE], 2, 143, 0),
    ],
)
def test_the_exit_code_of_the_run(replicas: list[Replica], fewest: int, stop: int, code: int) -> None:
    numbered = tuple(replace(replica, id=number) for number, replica in enumerate(replicas))
    state = RunState(numbered, stop="stop" if stop else "", stop_code=stop)
    actions, _ = decide(1.0, state, Policy(min_replicas=fewest))
    assert [action.code for action in actions if isinstance(action, EndRun)] == [code]


@pytest.mark.parametrize("changes", [{"failure": replace(CRASH, cause=STORAGE)}, {"outage": Outage(1.0, 100.0)}])
def test_infrastructure_failure_without_progress_is_no_crash_loop(changes: dict[str, Any]) -> None:
    state = RunState((replace(NO_PROGRESS, **changes),))
    actions, _ = decide(200.0, state, POLICY)
    assert [action.code for action in actions if isinstance(action, EndRun)] == [EXIT_FAILED]


@pytest.mark.parametrize(("writer", "code"), [(DONE, EXIT_DONE), (STOPPED, EXIT_FAILED)])
def test_writer_that_fell_behind_fails_the_run_unless_it_has_finished(writer: Replica, code: int) -> None:
    replicas = replace(writer, committed=8), replace(DONE, id=1, committed=9, has_saved_weights=True)
    state = RunState(replicas, uses_torchft=True, first_done=100.0, late_writers=frozenset({0}))
    actions, _ = decide(200.0, state, POLICY)
    assert [action.code for action in actions if isinstance(action, EndRun)] == [code]


# --- messages that get lost ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("state", "heartbeat", "missed"),
    [
        (S.RUNNING, {"attempt": 3, "told": 7}, False),
        (S.RUNNING, {"attempt": 2, "told": 7}, True),  # the start command was lost
        (S.TRAINING, {"attempt": 3, "told": 8}, True),  # a rank exit or a commit was lost
        (S.CLEARING, {"attempt": 3, "told": 8}, True),  # the `cleared` message was lost
        (S.CLEARING, {"attempt": 2, "told": 7}, False),  # still clearing
    ],
)
def test_heartbeat_reveals_lost_messages(state: State, heartbeat: dict[str, Any], missed: bool) -> None:
    assert is_out_of_sync(in_state(state), heartbeat, 7) is missed


# --- arbitrary logs -------------------------------------------------------------------------------------------------


def events_of(kind: Kind) -> st.SearchStrategy[Event]:
    small = st.integers(0, 3)
    fields: dict[str, st.SearchStrategy[Any]] = {
        name: small for name in ("attempt", "step", "index", "rank", "pid", "age") if name in DATA.get(kind, {})
    }
    fixed = {name: st.just(value) for name, value in DATA.get(kind, {}).items() if name not in fields}
    return st.builds(Event, st.floats(0, 1e6), st.just(kind), st.none() | small, st.fixed_dictionaries(fixed | fields))


START = Event(0.0, K.RUN_STARTED, None, {"replicas": [["a", "b"], ["c", "d"]], "ranks_per_host": 1})


@given(st.lists(st.sampled_from(Kind).flatmap(events_of), max_size=40), st.floats(0, 2e6))
def test_arbitrary_logs_never_raise_or_leave_a_final_state(log: list[Event], t: float) -> None:
    state = observe(RunState(), START)
    for event in log:
        before = state
        state = observe(state, event)
        actions, _ = decide(t, state, POLICY)
        assert not is_steady(state) or actions == decide(2 * t + 1.0, state, POLICY)[0], "time alone changes nothing"
        if event.kind is K.RUN_STARTED:
            continue
        for old, new in zip(before.replicas, state.replicas, strict=True):
            assert new.attempt >= old.attempt or event.kind is K.RANKS_STARTED
            if event.kind in (K.JOB_JOINED, K.JOB_LEFT, K.REPLICA_PLACED):  # they take nodes, or give new ones
                assert old.state not in (S.DONE, S.STOPPED) or new.state is old.state
            else:
                assert old.state not in FINAL or new == replace(old, committed=new.committed)
