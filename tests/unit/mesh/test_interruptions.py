"""Which failures a program has left unhandled. tests/processes/mesh/test_unfinished.py has what follows from one."""

import pytest

from slurm_ft.mesh.calls.call import Call, to_single_value, to_value_mesh
from slurm_ft.mesh.calls.router import PICKLED_NONE
from slurm_ft.mesh.calls.state import ProcessState
from slurm_ft.mesh.errors import MeshError, MeshFailure
from tests.unit.mesh.fake_workers import World


def is_unhandled(story, expects_training=True, has_handlers=False):
    """Plays the story in one process. `f()` calls a function, and the other words refer to the last call."""
    world = World()
    router = world.router
    router.interruptions.expects_training = expects_training
    slot = world.mesh_state.slots[0]
    process = world.mesh_state.processes[0]
    process.state = ProcessState.UP
    for word in story.split():
        if word.endswith("()"):
            call = Call(next(world.numbers), world.extent.slice(host=0, gpu=0), word)
            header = {"k": "call", "i": call.number, "local": 0}
        match word:
            case "enter":
                router.interruptions.on_entered(process, call.number)
            case "leave":
                router.interruptions.on_left(0)
            case "return":
                router.on_result(slot, header, PICKLED_NONE)
            case "raise":
                router.on_result(slot, header | {"error": "OSError", "trace": ""}, b"")
            case "die":
                router.on_lost(process, MeshFailure("m", (world.extent.point(0),), "h0", "killed"))
            case "timeout":
                router._on_timeout(call, 1.0)
            case "cancel":
                call.raw.cancel()
                router.cancel(call)
            case "print":
                repr(to_value_mesh(call, call.raw.result()).flatten("rank"))
            case "check":
                assert to_value_mesh(call, call.raw.result()).flatten("rank").failed()
            case "catch":
                with pytest.raises(MeshError):
                    to_single_value(call, call.raw.result())
            case "broadcast()":
                router.broadcast(call.region, header, b"")
            case _:
                router.submit(call, header, b"", None, True)
    return bool(router.interruptions.unhandled(has_handlers))


@pytest.mark.parametrize(
    "story",
    [
        "train() enter die print",
        "broadcast() enter die",
        "train() enter timeout die",
        "train() enter die export() return",
        "train() enter die evaluate() enter leave return",
        "train() enter die check train() enter die",
        "train() enter die check train() die",
        "train() die",
        "train() raise",
        "train() enter leave return train() die",
    ],
)
def test_unhandled(story):
    assert is_unhandled(story)


@pytest.mark.parametrize(
    "story",
    [
        "train() enter die check",
        "train() enter die catch",
        "train() raise catch",
        "train() enter timeout check die",
        "train() enter die train() enter leave return",
        "train() enter die train() die check",
        "train() enter die check resume() enter leave return",
        "broadcast() enter die broadcast() enter leave",
        "broadcast() enter poll() die check",
        "train() enter cancel die",
        "train() cancel enter die",
        "train() enter leave die",
        "train() enter leave return plot() die",
        "probe() die train() enter leave return",
        "serve() die serve() return",
        "die",
    ],
)
def test_handled_or_no_training(story):
    assert not is_unhandled(story)


def test_a_default_mesh_trains_only_in_a_block():
    assert is_unhandled("train() enter die", expects_training=False)
    assert not is_unhandled("serve() die", expects_training=False)


def test_a_handler_counts_only_if_the_training_goes_on():
    assert is_unhandled("train() enter die", has_handlers=True)
    assert not is_unhandled("train() enter die resume() enter leave return", has_handlers=True)
