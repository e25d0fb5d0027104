"""Agents in readiness on spares, as the controller sees them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.controller import standbys, steps
from slurm_ft.controller.standbys import Standbys
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.launch.base import Ended, Request
from slurm_ft.paths import RunPaths
from tests.waiting import until


class Step:
    pid = 7

    def __init__(self, request: Request) -> None:
        self.request, self.over = request, asyncio.Event()

    async def wait(self) -> Ended:
        await self.over.wait()
        return Ended(0, "the step ended")

    async def kill(self, unreachable: bool = False) -> None:
        self.over.set()


class World:
    """A launcher, what was sent, and a run that trains and has two spares."""

    def __init__(self, folder: Path, hosts: int = 1, where: str = "spares") -> None:
        self.launched, self.held, self.looks = list[Step](), "", 0
        self.sent = list[tuple[bytes, dict[str, Any]]]()
        self.state = RunState((Replica(0, ("a",), state=State.TRAINING),), spares=("b", "c"))
        self._work = set[asyncio.Task[Any]]()
        spec = RunSpec("r", ReplicaSpec(("true",), hosts, standby=where), 1, 2)
        send = lambda name, message: self.sent.append((name, message))  # noqa: E731
        self.standbys = Standbys(RunPaths(folder), spec, self, send, self.do)  # type: ignore[arg-type]

    def launch(self, request: Request) -> Step:
        self.launched.append(Step(request))
        return self.launched[-1]

    def do(self, work: Any) -> None:
        self._work.add(asyncio.ensure_future(work))

    def hold(self) -> str:
        self.looks += 1
        return self.held

    def calls(self, name: bytes, host: str) -> None:
        """The newest agent that stands by on this host says so."""
        request: Any = next(step.request for step in reversed(self.launched) if step.request.hosts == (host,))
        self.standbys.ready(name, host, request.number)

    @property
    def hosts(self) -> list[str]:
        return [step.request.hosts[0] for step in self.launched]


def tell(story: Callable[[World], Awaitable[None]], world: Callable[[], World]) -> None:
    async def within() -> None:
        async with asyncio.timeout(20):
            here = world()
            here.do(here.standbys.run(lambda: here.state, here.hold))
            await story(here)

    asyncio.run(within())


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standbys, "LAUNCH_INTERVAL", 0.001)


def test_one_that_stands_by_is_the_step_of_the_replica_that_needs_its_host(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await until(lambda: world.hosts == ["b", "c"])
        replica = Replica(0, ("c",))
        assert world.standbys.take(replica, 2) is None, "it has not called yet"
        world.calls(b"x", "c")
        world.standbys.ready(b"y", "c", "older")  # of a controller before this one
        world.standbys.ready(b"y", "a", "older")
        name, step = world.standbys.take(replica, 2) or ("", None)
        assert step is world.launched[1] and name == step.request.name
        assert world.sent == [
            (b"x", {"type": "alive"}),
            (b"y", {"type": "shutdown"}),
            (b"y", {"type": "shutdown"}),
            (b"x", {"type": "take", "replica": 0, "step": 2, "hosts": "c"}),
        ]
        assert world.standbys.take(replica, 3) is None

    tell(story, lambda: World(tmp_path))


def test_a_later_step_of_its_replica_has_its_own_name_by_which_a_new_controller_finds_it(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        looked_for = list[Request]()
        world.adopt = lambda request, pid: looked_for.append(request) or Step(request)  # type: ignore[attr-defined]
        of_a_standby = Replica(0, ("d",), step=2, step_name="sft-spare-d-123456")
        of_replicas = steps.Steps(RunPaths(tmp_path), world, None, world.standbys, world.do, None)  # type: ignore[arg-type]
        of_replicas.adopt(of_a_standby, 7)
        assert of_replicas.launch(of_a_standby, 3).name == ""
        assert [request.name for request in (*looked_for, world.launched[-1].request)] == [
            "sft-spare-d-123456",
            "sft-r0-s3",
        ]

    tell(story, lambda: World(tmp_path, where="off"))


def test_they_stand_by_where_the_run_wants_them(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await until(lambda: world.hosts == ["b", "c", "a"])
        world.calls(b"x", "a")
        assert world.standbys.take(world.state.replicas[0], 2)
        await until(lambda: world.hosts == ["b", "c", "a", "a"])

    tell(story, lambda: World(tmp_path, where="all"))
    off = World(tmp_path, where="off")
    asyncio.run(off.standbys.run(lambda: off.state, str))
    assert off.hosts == []


def test_none_is_started_while_the_run_folder_does_not_answer(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        world.held = "the run folder's file system does not answer"
        looks = world.looks
        await until(lambda: world.looks > looks + 3)
        assert world.hosts == []
        world.held = ""
        await until(lambda: world.hosts == ["b", "c"])

    tell(story, lambda: World(tmp_path))


def test_one_that_ends_is_started_again_a_few_times_and_one_that_is_cut_off_is_not_taken(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        for count in range(standbys.STANDBYS):
            await until(lambda n=count: world.hosts.count("b") == n + 1)
            world.calls(b"x", "b")
            world.standbys.lost(b"x")
            assert world.standbys.take(Replica(0, ("b",)), 2) is None
            [step for step in world.launched if step.request.hosts == ("b",)][-1].over.set()
        world.state = RunState(world.state.replicas, spares=("b", "d"))
        await until(lambda: "d" in world.hosts)
        assert world.hosts.count("b") == standbys.STANDBYS

    tell(story, lambda: World(tmp_path))


def test_a_replica_of_several_hosts_restarts_from_a_standby_on_each(tmp_path):
    async def story(world):
        await until(lambda: world.hosts == ["b", "c", "a"])
        replica = Replica(0, ("a", "c"))
        world.calls(b"x", "a")
        assert world.standbys.take(replica, 2) is None
        world.calls(b"y", "c")
        name, group = world.standbys.take(replica, 2)
        order = {"type": "take", "replica": 0, "step": 2, "hosts": "a,c"}
        assert world.sent[-2:] == [(b"x", order), (b"y", order)]
        assert group.members(name) == {step.request.name: 7 for step in world.launched[1:3]}
        await group.kill()
        await group.wait()
        assert [step.over.is_set() for step in world.launched[:3]] == [False, True, True]

    tell(story, lambda: World(tmp_path, hosts=2))


def test_no_standby_starts_during_a_repair(tmp_path):
    world = World(tmp_path)
    broken = RunState((Replica(0, ("a",), state=State.BROKEN),), spares=("b",))
    looks = iter([broken, broken])

    async def look() -> None:
        with pytest.raises(RuntimeError):  # the last look
            await world.standbys.run(lambda: next(looks), str)

    asyncio.run(look())
    assert world.hosts == []
