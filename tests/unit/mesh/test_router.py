"""Under any sequence of failures and restarts, each call completes with the right response from each process."""

from __future__ import annotations

import asyncio
import random
from typing import Any
from unittest.mock import Mock

import pytest

from slurm_ft.mesh.actors.supervisor import ActorSupervisor
from slurm_ft.mesh.calls.call import Call, to_value_mesh
from slurm_ft.mesh.calls.state import TERMINAL_STATES, MeshProcess, ProcessState
from slurm_ft.mesh.decisions import Action, MeshLoss
from slurm_ft.mesh.errors import SupervisionError
from tests.unit.mesh.fake_workers import SIZE, World


def history(seed: int) -> list[tuple[Any, ...]]:
    """Returns 40 random events, biased toward one process. Seeded lists are much faster than Hypothesis here."""
    rng = random.Random(seed)

    def step() -> tuple[Any, ...]:
        index = rng.choice([1, 1, *range(SIZE)])
        return rng.choice(
            [
                ("call", rng.random() < 0.7),
                ("spawn",),
                ("cancel",),
                *[("answer", index), ("up", index), ("lose", index)] * 2,
                ("give_up", index, rng.choice(TERMINAL_STATES)),
            ]
        )

    return [step() for _ in range(40)]


@pytest.mark.parametrize("seed", range(0, 400, 50))
def test_every_call_completes_with_one_response_per_process(seed: int) -> None:
    for case_seed in range(seed, seed + 50):
        world = World()
        for name, *arguments in history(case_seed):
            getattr(world, name)(*arguments)
        for index in range(SIZE):
            world.up(index)
            while world.inbox[index]:
                world.answer(index)
        for call in world.calls:
            assert call.done, call.number
            if call.raw.cancelled():
                continue
            values = to_value_mesh(call, call.raw.result())
            assert all(value == (call.number, point.rank) for point, value in values.ok())
            assert all(isinstance(error, SupervisionError) for _, error in values.failed())
            ranks = {point.rank for point, _ in values.ok()} | {point.rank for point, _ in values.failed()}
            missing = set(range(SIZE)) - ranks
            assert all(world.mesh_state.processes[index].state is ProcessState.REMOVED for index in missing)


def test_call_fails_if_its_actor_is_stopped_during_recovery() -> None:
    """The new process never creates the actor, so an async call sent to it would wait forever."""
    world = World()
    for index in range(SIZE):
        world.up(index)
    world.spawn()
    number = next(iter(world.router._actors))
    for index in range(SIZE):
        world.answer(index)
    world.lose(0)

    def submit_call() -> Call:
        call = Call(next(world.numbers), world.extent.region, "f")
        world.router.submit(call, {"k": "call", "i": call.number, "a": number, "what": "actor.f"}, b"", None, True)
        return call

    queued = submit_call()
    world.router.drop(number)
    later = submit_call()
    assert later.done
    assert [answer.remote_error["error"] for answer in later.raw.result().values() if answer.remote_error] == [
        "UsageError: the actor of actor.f was stopped"
    ] * SIZE
    world.up(0)
    for index in range(1, SIZE):
        while world.inbox[index]:
            world.answer(index)
    assert queued.done and queued.raw.result()[0].remote_error is not None


def test_spawn_completes_if_the_actor_is_stopped_before_startup() -> None:
    world = World()
    world.up(0)
    world.spawn()
    (spawn_call,) = world.calls
    world.router.drop(spawn_call.number)
    for index in range(SIZE):
        world.up(index)
        while world.inbox[index]:
            world.answer(index)
    assert spawn_call.done
    answers = spawn_call.raw.result()
    assert answers[0].remote_error is None and world.actors == [[spawn_call.number], [], [], []]
    errors = [answers[index].remote_error for index in range(1, SIZE)]
    assert [remote_error and remote_error["error"] for remote_error in errors] == [
        "UsageError: the actor of actor was stopped"
    ] * 3


def test_rendezvous_does_not_wait_for_an_abandoned_process() -> None:
    world = World()
    for index in range(SIZE):
        world.up(index)
    world.lose(0)
    world.give_up(0, ProcessState.HANDLED)
    world.call(wait=True)
    (call,) = world.calls
    header = {"i": call.number, "key": f"{call.number}/x", "of": list(range(SIZE)), "v": None, "k": "meet", "local": 1}
    world.router.on_result(world.mesh_state.slots[0], header, b"")
    assert [sent["k"] for sent in world.inbox[1]] == ["call", "met"] and "killed" in world.inbox[1][1]["error"]


def test_failure_is_updated_before_the_process_state() -> None:
    """A user thread that sees the new state must also see the matching entry in `failed`."""
    world = World()
    seen: list[tuple[object, bool]] = []

    class Seen(MeshProcess):
        def __setattr__(self, name: str, value: object) -> None:
            if name == "state":
                seen.append((value, self.index in world.mesh_state.failed))
            super().__setattr__(name, value)

    process = world.mesh_state.processes[1]
    process.__class__ = Seen

    async def scenario() -> None:
        launcher: Any = None
        supervisor = ActorSupervisor(world.mesh_state, world.router, Mock(), "m", launcher, None, lambda failure: None)
        world.up(1)
        world.lose(1)
        supervisor._recoveries.give_up(MeshLoss(0, 1), Action.PROPAGATE)
        supervisor._transitions.revive(process)
        supervisor.on_up(world.mesh_state.slots[0], {"local": 1, "incarnation": 0, "pid": 7})
        await asyncio.gather(*supervisor.hosts._steps.tasks.running)

    asyncio.run(scenario())
    expected = [ProcessState.UP, ProcessState.RECOVERING, ProcessState.FAILED, ProcessState.RECOVERING, ProcessState.UP]
    assert seen == [(state, state is ProcessState.FAILED) for state in expected]


@pytest.mark.parametrize("seed", range(0, 400, 50))
def test_running_process_has_each_actor_once(seed: int) -> None:
    for case_seed in range(seed, seed + 50):
        world = World()
        spawned = 0
        for name, *arguments in history(case_seed):
            if name == "cancel":
                continue
            spawned += name == "spawn"
            getattr(world, name)(*arguments)
        for index in range(SIZE):
            world.up(index)
            while world.inbox[index]:
                world.answer(index)
            if world.mesh_state.processes[index].state is ProcessState.UP:
                assert len(world.actors[index]) == len(set(world.actors[index])) == spawned


def test_a_stop_names_the_called_process() -> None:
    world = World()
    world.call(wait=True)
    world.router.fail_all()
    failure = world.calls[0].raw.result()[3].error.failure
    assert (failure.point, failure.host) == (world.extent.point(3), "h1")
