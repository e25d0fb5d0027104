"""What the peers of a new training are told about replica 0."""

from dataclasses import replace

import pytest

from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import State
from tests.support.world import World


@pytest.mark.parametrize(
    ("first", "stop", "expected"),
    [(State.PENDING, "", "awaited"), (State.PARKED, "", "lost"), (State.STOPPED, "time limit", "awaited")],
)
def test_only_a_run_that_goes_on_gives_replica_0_up(first, stop, expected):
    state = World(2).supervisor.state
    replicas = replace(state.replicas[0], state=first), state.replicas[1]
    assert RunProgress().replica_0(replace(state, replicas=replicas, stop=stop)) == expected


@pytest.mark.parametrize(
    ("peer", "first_done", "expected"),
    [(State.TRAINING, None, None), (State.PARKED, None, "awaited"), (State.DONE, 1.0, None)],
)
def test_the_commit_of_a_lost_training_does_not_end_the_wait(peer, first_done, expected):
    state = World(2).supervisor.state
    replicas = replace(state.replicas[0], state=State.PENDING), replace(state.replicas[1], state=peer, committed=7)
    state = replace(state, replicas=replicas, uses_torchft=True, first_done=first_done)
    assert RunProgress().replica_0(state) == expected
