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
