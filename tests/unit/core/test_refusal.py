"""A rank that refuses to continue the training gives up its replica without a restart."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import State
from slurm_ft.errors import EXIT_DONE, EXIT_PERMANENT, EXIT_TRY_AGAIN
from tests.support.world import World

WHAT = "cannot continue the training: data.bin: Input/output error; restore it"


def fail(world, replica, **fields):
    failed = world.replica(replica)
    origin = {"attempt": failed.attempt, "rank": 0, "host": failed.hosts[0]}
    world.take(Kind.RANK_FAILED, replica, **origin, what=WHAT, code=EXIT_PERMANENT, **fields)


def training(replicas, torchft=False, **options):
    world = World(replicas, spares=1, **options)
    for replica in range(replicas):
        world.up(replica)
        if torchft:
            world.quorum(replica)
    world.effects.clear()
    return world


def test_ranks_are_killed_at_once_and_the_run_ends_for_good():
    world = training(1, hosts=2)
    fail(world, 0, refused=True)
    world.restart()
    assert world.replica(0).ending_grace(5.0) == 0.0
    world.settle()
    assert world.effects == ["end 0.1 grace 0"]
    assert world.replica(0).state is State.FAILED
    assert world.supervisor.state.spares == ("spare0",)
    assert not world.supervisor.state.bad_hosts
    assert world.recorded[-1].data == {"code": EXIT_PERMANENT, "why": WHAT, "reason_code": "other"}


def test_same_exit_code_and_message_without_the_field_is_restarted():
    world = training(1)
    fail(world, 0)
    assert world.replica(0).state is State.CLEARING


@pytest.mark.parametrize(("torchft", "code"), [(True, EXIT_DONE), (False, EXIT_PERMANENT)], ids=["torchft", "sweep"])
def test_other_replicas_go_on(torchft, code):
    world = training(2, torchft, policy=Policy(same_failures=1))
    fail(world, 1, refused=True)
    world.exit(1)
    world.wait(1000)
    assert [replica.state for replica in world.supervisor.state.replicas] == [State.TRAINING, State.FAILED]
    world.done(0)
    world.settle()
    assert world.code == code
    assert world.supervisor.reasons[1] == WHAT


def test_too_few_survivors_save_and_the_run_names_the_cause():
    world = training(2, torchft=True, policy=Policy(min_replicas=2))
    fail(world, 1, refused=True)
    assert world.supervisor.state.save
    world.settle(400)
    assert world.recorded[-1].data == {"code": EXIT_PERMANENT, "why": f"replica 1 {WHAT}", "reason_code": "other"}


@pytest.mark.parametrize(("replicas", "code"), [(1, EXIT_PERMANENT), (2, EXIT_TRY_AGAIN)])
def test_time_limit_requeues_only_for_other_replicas(replicas, code):
    world = training(replicas)
    fail(world, 0, refused=True)
    world.stop(EXIT_TRY_AGAIN, "the time limit is near")
    world.settle()
    assert world.code == code
