"""When a finished replica 0 counts as the result of a training."""

import pytest

from slurm_ft.core import results
from slurm_ft.core.state import Replica, RunState, State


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
