"""Fails a replica of a `World` until it is given up, and reads how the run ends."""

from slurm_ft.core.events import Kind

ECC = "CUDA error: uncorrectable ECC error encountered"


def fail_until_given_up(world, replica, what):
    while world.code is None and not world.replica(replica).is_given_up:
        if world.asked.get(replica) == "clear":
            world.cleared(replica)
        elif world.asked.get(replica) == "end":
            world.exit(replica)
        elif world.running.get(replica):
            current = world.replica(replica)
            world.take(Kind.RANK_FAILED, replica, attempt=current.attempt, host=current.hosts[-1], what=what, code=1)
        else:
            world.join(replica)


def ending(world):
    world.settle()
    data = world.recorded[-1].data
    return data["code"], data["reason_code"], data["why"]
