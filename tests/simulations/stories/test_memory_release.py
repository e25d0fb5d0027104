"""An OOM kill while the keepers may hold memory, with the real Supervisor."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import FREE, IN_PLACE, State
from tests.simulations.stories.crash_loops import STEP, crash, given_up, report, trained

ONE_RESTART = Policy(in_place=Budget(1, 600.0), step=Budget(0, 600.0))


def kill(world, is_reported_first=True):
    """Otherwise another rank fails first, and the agent reports the kill when it has cleared its node."""
    attempt = world.replica(0).attempt
    if is_reported_first:
        world.take(Kind.MEMORY_SHORT, 0, attempt=attempt)
    failure = {"what": "rank 0 died", "host": "node0", "train_step": STEP, "code": 1, "oom": is_reported_first}
    world.take(Kind.RANK_FAILED, 0, attempt=attempt, rank=0, **failure)
    world.take(Kind.MEMORY_SHORT, 0, attempt=attempt)
    world.cleared(0)


def release(world, **data):
    world.take(Kind.MEMORY_RELEASED, 0, attempt=world.replica(0).attempt, **data)
    world.wait(60.0)


def levels(world):
    return [level for _, level in world.replica(0).restarts]


def test_restart_waits_for_the_keepers_and_is_free_only_once():
    world = trained()
    kill(world)
    world.wait(300.0)
    world.restart()
    assert world.replica(0).state is State.READY
    release(world, bytes=100)
    assert (levels(world), world.supervisor.state.failures) == ([FREE], ())
    kill(world)
    release(world, bytes=100)
    assert levels(world) == [FREE, IN_PLACE]


def test_kill_counts_as_usual_if_the_keepers_held_nothing():
    world = trained()
    kill(world)
    release(world)
    assert levels(world) == [IN_PLACE]
    assert [past.signature for past in world.supervisor.state.failures] == ["out of memory"]


@pytest.mark.parametrize("is_reported_first", [True, False])
def test_kill_after_the_last_restart_keeps_the_state_and_the_run(is_reported_first):
    world = trained(policy=Policy(in_place=Budget(2, 600.0), step=Budget(0, 600.0)))
    crash(world)
    crash(world)
    report(world, "healed")
    kill(world, is_reported_first)
    release(world, bytes=100)
    assert levels(world) == [IN_PLACE, IN_PLACE, FREE]
    assert world.replica(0).step_to_skip is None
    assert not (is_reported_first and given_up(world))


def test_kill_does_not_send_the_replica_to_a_spare():
    world = trained(spares=1, policy=ONE_RESTART)
    crash(world)
    kill(world)
    release(world, bytes=100)
    assert (world.replica(0).hosts, levels(world)) == (("node0",), [IN_PLACE, FREE])


def test_stop_does_not_wait_for_the_release():
    world = trained()
    kill(world)
    world.stop()
    world.settle()
    assert world.code == 143
