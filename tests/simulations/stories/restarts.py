"""Takes a `World` through training, a rank's failure and the restart."""

from slurm_ft.core.events import Kind
from slurm_ft.core.state import State
from tests.support.world import World

ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"
EIO = "OSError: [Errno 5] Input/output error: 'shard-7.bin'"
BUG = "KeyError: 'labels'"


def traceback(error, source="step()"):
    return f'Traceback (most recent call last):\n  File "train.py", line 3, in main\n    {source}\n{error}\n'


def recover(world, replica=0):
    """Completes the Supervisor's commands until the replica's ranks run again or the run is over."""
    for _ in range(200):
        if world.code is not None or world.replica(replica).state is State.RUNNING:
            return
        if world.asked.get(replica) == "end":
            world.exit(replica)
        elif world.replica(replica).state is State.CLEARING:
            world.cleared(replica)
        elif world.replica(replica).state is State.LAUNCHING:
            world.join(replica)
        else:
            world.wait(1.0)
    raise AssertionError(world.supervisor.reasons)


def fail(world, error, index=1, step=None):
    r = world.replica(0)
    fields = {"attempt": r.attempt, "rank": index, "host": r.hosts[index], "train_step": step}
    world.take(Kind.RANK_FAILED, 0, **fields, traceback=traceback(error), code=1)
    recover(world)


def training(replicas=1, **options):
    world = World(replicas, **options)
    for replica in range(replicas):
        world.up(replica)
        world.reach(replica, 3)
    if replicas > 1:
        world.quorum(0)
    return world
