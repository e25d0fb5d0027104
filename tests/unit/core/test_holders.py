"""Which states forbid the commit of a quorum, and when the final model counts as written."""

from dataclasses import replace

import pytest

from slurm_ft.core.checkpoints import SHARED, Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.holders import Proposal, final_model_for, has_missed_checkpoint, newer_holders, outdated_for_good
from slurm_ft.core.reasons import Reason
from slurm_ft.core.run_end import FIRST_UNFINISHED, verdict, why_left_behind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Failure, FinalModel, Replica, RunState, SavedState, State
from slurm_ft.core.transitions import observe
from slurm_ft.core.writes import Writes

KILLED = Failure(0.0, "SIGKILL")
FINAL_MODEL = Writes(final_ids=frozenset({"final"}))


def is_refused(holder, sender, step, is_minority=False, hands_over=True, **run):
    """Replica 0 proposes `step` without replica 1."""
    base = Replica(0, ("node",), state=State.TRAINING)
    state = RunState((replace(base, **sender), replace(base, id=1, **holder)), **run)
    return bool(newer_holders(Proposal(0, step, frozenset({0}), is_minority, hands_over), [0, 1], state))


@pytest.mark.parametrize("is_minority", [False, True])
@pytest.mark.parametrize(("committed", "refused"), [(6, True), (5, True), (4, False), (None, False)])
def test_no_quorum_commits_a_step_that_a_live_holder_has_passed(committed, refused, is_minority):
    assert is_refused({"committed": committed}, {"committed": 4}, 5, is_minority) is refused


def test_an_unreachable_holder_counts():
    assert is_refused({"committed": 6, "unreachable": {"node": 1.0}}, {"committed": 4}, 5)


def test_a_replica_may_roll_back_ahead_of_its_peer():
    assert not is_refused({"committed": 9}, {"committed": 9}, 5)


@pytest.mark.parametrize(("writes", "refused"), [(Writes(), False), (FINAL_MODEL, True)])
def test_the_last_step_is_repeated_only_if_the_holders_have_left_no_model(writes, refused):
    assert is_refused({"committed": 5, "state": State.DONE}, {"committed": 4}, 5, True, writes=writes) is refused


@pytest.mark.parametrize(
    ("peer_quorums", "peer_has_saved", "is_outdated"),
    [((2, 2), True, False), ((2, 3), True, False), ((3, 3), True, True), ((3, 4), True, True), ((3, 3), False, False)],
)
def test_a_replica_with_another_result_of_the_step_before_does_not_repeat_the_last_one(
    peer_quorums, peer_has_saved, is_outdated
):
    late = Replica(0, ("node",), state=State.TRAINING)
    state = RunState((late, replace(late, id=1)), uses_torchft=True, first_done=0.0)
    for replica, step, quorum_id in [(1, 4, peer_quorums[0]), (1, 5, peer_quorums[1]), (0, 4, 2)]:
        state = observe(
            state, Event(0.0, Kind.COMMIT, replica, {"step": step, "committed": True, "quorum_id": quorum_id})
        )
    state = state.with_replica(replace(state.replicas[1], state=State.DONE, has_saved_weights=peer_has_saved))

    assert bool(newer_holders(Proposal(0, 5, frozenset({0}), True, False), [0, 1], state)) is is_outdated
    assert bool(outdated_for_good(state)) is is_outdated
    assert bool(why_left_behind(100.0, state.replicas[0], state, Policy())) is is_outdated


@pytest.mark.parametrize("has_left", [False, True])
def test_a_script_with_its_own_manager_repeats_the_last_step_once_its_peers_have_left(has_left):
    holder = {"committed": 5, "has_left": has_left}
    assert is_refused(holder, {"committed": 4}, 5, is_minority=True, hands_over=False) is not has_left


@pytest.mark.parametrize(("failure", "refused"), [(None, False), (KILLED, True)])
def test_late_starter_may_train_alone_unless_it_has_restarted(failure, refused):
    assert is_refused({"committed": 6, "state": State.DONE}, {"failure": failure}, 0, True) is refused


@pytest.mark.parametrize(
    ("writes", "outdated"), [(Writes(), set()), (replace(FINAL_MODEL, final_writer={SHARED: 1}), {0})]
)
def test_a_replica_that_leaves_at_a_stop_has_finished_only_if_the_final_model_is_written(writes, outdated):
    behind = Replica(0, ("node0",), state=State.TRAINING, committed=4)
    stopped = Replica(1, ("node1",), state=State.STOPPED, committed=9)
    state = RunState((behind, stopped), left=frozenset({1}), writes=writes)
    assert outdated_for_good(state) == outdated


@pytest.mark.parametrize(
    ("changes", "peer_has_saved", "outdated"),
    [
        pytest.param({"committed": 4}, False, set(), id="far behind"),
        pytest.param({"committed": 4}, True, {0}, id="far behind a result"),
        pytest.param({"committed": 8}, True, set(), id="has missed the last step"),
        pytest.param({}, False, set(), id="late starter"),
        pytest.param({}, True, {0}, id="has started after a result"),
        pytest.param({"failure": KILLED}, False, {0}, id="restarted"),
        pytest.param({"failure": KILLED, "healed_steps": 4}, False, set(), id="healed"),
    ],
)
def test_without_a_final_model_a_replica_is_outdated_unless_it_may_still_write_one(changes, peer_has_saved, outdated):
    behind = Replica(0, ("node0",), state=State.TRAINING, **changes)
    finished = Replica(1, ("node1",), state=State.DONE, committed=9, has_saved_weights=peer_has_saved)
    assert outdated_for_good(RunState((behind, finished), first_done=100.0)) == outdated


@pytest.mark.parametrize(("result", "errors"), [({"complete": True}, []), ({"error": "disk full"}, ["disk full"])])
def test_a_second_final_save_is_judged_by_the_replica_that_took_it_over(result, errors):
    final = {"final": True, "shared": True, "attempt": 1}
    writes = Writes().observe(Event(1, Kind.CHECKPOINT_ENDED, 0, final | {"id": "final-9.1", "complete": True}))
    writes = writes.observe(Event(2, Kind.CHECKPOINT_STARTED, 0, final | {"id": "final-9.2"}))
    writes = writes.observe(Event(3, Kind.CHECKPOINT_ENDED, 1, final | {"id": "final-9.2"} | result))
    assert list(writes.final_error.values()) == errors


@pytest.mark.parametrize(
    ("sender", "step", "restarts"),
    [
        ({"attempt": 2}, 4, True),
        ({"attempt": 2}, 8, False),
        ({"attempt": 3}, 4, False),
        ({"attempt": 2, "committed": 3}, 4, False),
    ],
    ids=["started before it", "has loaded it", "has chosen another", "has work of its own"],
)
def test_a_replica_restarts_only_for_a_checkpoint_that_it_could_not_load(sender, step, restarts):
    state = RunState((Replica(0, ("node",), **sender),), saved_state=SavedState(8, {0: 2}))
    assert has_missed_checkpoint(Proposal(0, step, frozenset({0}), True, True), state) is restarts


@pytest.mark.parametrize(("second_id", "newest"), [("stop", 100), ("after-rollback", 6)])
def test_a_late_answer_to_a_request_does_not_become_the_newest_checkpoint(second_id, newest):
    complete = {"complete": True, "shared": True}
    first = Event(1, Kind.CHECKPOINT_ENDED, 1, complete | {"id": "stop", "step": 100})
    second = Event(2, Kind.CHECKPOINT_ENDED, 0, complete | {"id": second_id, "step": 6})
    assert Index([first, second]).newest(SHARED).step == newest


@pytest.mark.parametrize(
    ("saves", "paths"),
    [
        ([("model", 10, "dcp", 10)], ("model",)),
        ([("model", 10, "dcp", 10), ("average", 10, "dcp", 10)], ("model", "average")),
        ([("best", 4, "dcp", 10)], ("best",)),
        ([("stage-1", 7, "dcp", 7), ("stage-2", 10, "dcp", 10)], ("stage-2",)),
        ([("stage-1", 7, "dcp", 7)], None),
        ([("own-format", 10, "", 10)], None),
    ],
)
def test_a_late_replica_0_gets_only_a_model_that_it_can_load_and_that_ends_the_training(saves, paths):
    late = Replica(0, ("node",), state=State.TRAINING, committed=2)
    peer = replace(late, id=1)
    state = RunState((late, peer), uses_torchft=True)
    for path, step, format, sync_steps in saves:
        data = {"id": path, "step": step, "model": path, "format": format, "final": True, "complete": True}
        state = state.with_replica(replace(peer, committed=sync_steps - 1))
        state = observe(state, Event(t=0.0, kind=Kind.CHECKPOINT_ENDED, replica=1, data=data))
    state = state.with_replica(replace(peer, committed=9))

    assert final_model_for(late, state) is None  # the peer may still train on, and heal it
    assert final_model_for(late, replace(state, first_done=0.0)) == (paths and FinalModel(paths, 10, 1))


@pytest.mark.parametrize(("reason", "code"), [(Reason.OTHER, 75), (Reason.PEERS_FINISHED, 0)])
def test_run_is_not_done_if_a_stop_has_ended_replica_0_after_the_training(reason, code):
    first = Replica(0, ("node0",), state=State.STOPPED, committed=9, reason_code=reason)
    peer = Replica(1, ("node1",), state=State.DONE, committed=9)
    writes = replace(FINAL_MODEL, final_writer={SHARED: 1})
    state = RunState((first, peer), uses_torchft=True, writes=writes, final_model=FinalModel(("final",), 10, 1))
    end = verdict(2.0, replace(state, stop="the time limit is near", stop_code=75), Policy())
    assert end.code == code
    assert FIRST_UNFINISHED in end.why
