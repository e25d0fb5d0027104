"""When a finished replica 0 counts as the result of a training."""

import pytest

from slurm_ft.core import results
from slurm_ft.core.events import Kind
from slurm_ft.core.state import Replica, RunState, State
from tests.support.world import World


@pytest.mark.parametrize(
    ("first", "peer_committed", "exists"),
    [
        pytest.param({"committed": 99}, 99, True, id="together"),
        pytest.param({"committed": 98}, 99, False, id="behind"),
        pytest.param({"healed_steps": 100}, 99, True, id="healed to the end"),
        pytest.param({}, 99, False, id="no commit"),
        pytest.param({}, None, True, id="resumed at the end"),
    ],
)
def test_replica_0_needs_the_final_weights(first, peer_committed, exists):
    peer = Replica(1, ("b",), state=State.DONE, committed=peer_committed)
    state = RunState(replicas=(Replica(0, ("a",), state=State.DONE, **first), peer), uses_torchft=True)
    assert results.exists(state) == exists


@pytest.mark.parametrize(("has_saved_weights", "why"), [(False, results.NO_FINAL_MODEL), (True, None)])
def test_a_finished_replica_0_is_no_result_of_a_loop_over_steps(has_saved_weights, why):
    first = Replica(0, ("a",), state=State.DONE, committed=99, has_saved_weights=has_saved_weights)
    assert results.why_missing(RunState(replicas=(first,), uses_torchft=True, uses_steps=True)) == why


@pytest.mark.parametrize(("committed", "fails"), [(99, False), (98, False), (49, True), (None, False)])
def test_replicas_must_leave_the_loop_together(committed, fails):
    first = Replica(0, ("a",), state=State.DONE, committed=committed, has_left_loop=True)
    peer = Replica(1, ("b",), state=State.DONE, committed=99, has_saved_weights=True)
    why = results.why_missing(RunState(replicas=(first, peer), uses_torchft=True, uses_steps=True))
    assert (why is not None) == fails
    assert not fails or why.startswith("replica 0 has left its loop at step 50, but replica 1 has not")


@pytest.mark.parametrize(
    ("path", "end", "is_missing"),
    [
        pytest.param("/out/best", None, True, id="lost"),
        pytest.param("/out/best", (0, "/out/best"), False, id="written"),
        pytest.param("/out/best", (1, "/out/best"), False, id="written by a peer"),
        pytest.param("/out/best", (1, "/out/last"), True, id="another is written"),
        pytest.param("/out/best", (0, "/out/best", "no space"), True, id="failed"),
        pytest.param("/out/step-9", None, False, id="numbered"),
        pytest.param("/out/step-9/state", (1, "/out/step-20/state"), False, id="in a numbered folder"),
        pytest.param("/out/best_top1", None, True, id="best with a number"),
        pytest.param("/out/elastic", None, True, id="last within a word"),
        pytest.param("/out/model_last.pt", None, False, id="last as a word"),
        pytest.param("/out/ckpt", None, False, id="generic"),
        pytest.param("/out/latest", None, False, id="rolling"),
    ],
)
def test_a_checkpoint_that_the_script_has_asked_for_must_be_written(path, end, is_missing):
    world = World(replicas=2)
    for number in range(2):
        world.join(number)
        world.quorum(number)
    write = {"id": "own-9.1", "attempt": 1, "step": 9}
    world.take(Kind.CHECKPOINT_STARTED, 0, files=[path], **write)
    if end:
        replica, written, *errors = end
        outcome = {"error": errors[0]} if errors else {"complete": True}
        world.take(Kind.CHECKPOINT_ENDED, replica, path=written, **outcome, **write)
    first = Replica(0, ("a",), state=State.DONE, committed=99)
    why = results.why_missing(RunState(replicas=(first,), uses_torchft=True, writes=world.supervisor.state.writes))
    assert why == (f"replica 0 did not finish writing {path} at step 9" if is_missing else None)
