"""Makes a `World` crash repeatedly at the step of the state that it restores."""

from slurm_ft.core.events import Kind
from tests.simulations.stories.restarts import BUG, fail
from tests.support.world import World

STEP = 20


def trained(has_checkpoint=True, **options):
    world = World(**options)
    for replica in world.supervisor.state.replicas:
        world.up(replica.id)
        world.reach(replica.id, STEP)
    if has_checkpoint:
        world.take(Kind.CHECKPOINT_ENDED, 0, attempt=1, complete=True, shared=True, step=10)
    return world


def report(world, phase, source="jit", step=STEP, replica=0):
    attempt = world.replica(replica).attempt
    field = "loads" if phase == "restore" else "source"
    world.take(Kind.PHASE, replica, attempt=attempt, rank=0, phase=phase, **{field: source, f"{field}_step": step})


def crash(world, error=BUG, index=0):
    """Fails the attempt at STEP. The next one begins to load that state."""
    fail(world, error, index, STEP)
    if world.code is None and world.replica(0).step_to_skip is None:
        report(world, "restore")


def given_up(world):
    return [event.data["step"] for event in world.recorded if event.kind is Kind.STATE_GIVEN_UP]
