"""How the controller launches and uses standby agents."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from slurm_ft.controller import steps
from slurm_ft.controller.services import standbys
from slurm_ft.controller.services.standbys import Standbys
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.launch.base import Ended, Launchable
from slurm_ft.run_folder.paths import RunPaths
from tests.support.waiting import until


class Step:
    pid = 7

    def __init__(self, request: Launchable) -> None:
        self.request = request
        self.over = asyncio.Event()

    async def wait(self) -> Ended:
        await self.over.wait()
        return Ended(0, "the step ended")

    async def kill(self, unreachable: bool = False) -> None:
        self.over.set()


class World:
    """A fake launcher and channel, for a run that is training and has two spare nodes."""

    def __init__(self, folder: Path, hosts: int = 1, where: str = "spares") -> None:
        self.launched = list[Step]()
        self.held = ""
        self.polls = 0
        self.sent = list[tuple[bytes, dict[str, Any]]]()
        self.state = RunState((Replica(0, ("a",), state=State.TRAINING),), spares=("b", "c"))
        self._work = set[asyncio.Task[Any]]()
        spec = RunSpec("r", ReplicaSpec(("true",), hosts, standby=where), 1, 2)
        send = lambda name, message: self.sent.append((name, message))  # noqa: E731
        self.standbys = Standbys(RunPaths(folder), spec, self, send, self.do)  # type: ignore[arg-type]

    def is_usable(self, standby) -> bool:
        return True

    def launch(self, request: Launchable) -> Step:
        self.launched.append(Step(request))
        return self.launched[-1]

    def do(self, work: Any) -> None:
        self._work.add(asyncio.ensure_future(work))

    def hold(self) -> str:
        self.polls += 1
        return self.held

    def report_ready(self, name: bytes, host: str) -> None:
        """Sends a heartbeat from the newest standby agent on this node."""
        request: Any = next(step.request for step in reversed(self.launched) if step.request.hosts == (host,))
        self.standbys.ready(name, host, request.number)

    @property
    def hosts(self) -> list[str]:
        return [step.request.hosts[0] for step in self.launched]


def run_scenario(scenario: Callable[[World], Awaitable[None]], world: Callable[[], World]) -> None:
    async def within() -> None:
        async with asyncio.timeout(20):
            instance = world()
            instance.do(instance.standbys.run(lambda: instance.state, instance.hold))
            await scenario(instance)

    asyncio.run(within())


@pytest.fixture(autouse=True)
def short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standbys, "LAUNCH_INTERVAL", 0.001)


def test_ready_standby_becomes_the_job_step(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await until(lambda: world.hosts == ["b", "c"])
        replica = Replica(0, ("c",))
        assert world.standbys.take(replica, 2) is None, "the agent is not ready yet"
        world.report_ready(b"x", "c")
        world.standbys.ready(b"y", "c", "older")  # from an earlier controller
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

    run_scenario(scenario, lambda: World(tmp_path))


def test_next_job_step_does_not_reuse_the_standby_name(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        adopted = list[Launchable]()
        world.adopt = lambda request, pid: adopted.append(request) or Step(request)  # type: ignore[attr-defined]
        replica = Replica(0, ("d",), step=2, step_name="sft-spare-d-123456")
        no_joined_jobs = mock.Mock(run_step=lambda *_, **__: None)
        job_steps = steps.Steps(RunPaths(tmp_path), world, None, world.standbys, world.do, None, None, no_joined_jobs)
        job_steps.adopt(replica, 7)
        assert job_steps.launch(replica, 3).name == ""
        assert [request.name for request in (*adopted, world.launched[-1].request)] == [
            "sft-spare-d-123456",
            "sft-r0-s3",
        ]

    run_scenario(scenario, lambda: World(tmp_path, where="off"))


def test_standby_mode_selects_the_nodes(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await until(lambda: world.hosts == ["b", "c", "a"])
        world.report_ready(b"x", "a")
        assert world.standbys.take(world.state.replicas[0], 2)
        await until(lambda: world.hosts == ["b", "c", "a", "a"])

    run_scenario(scenario, lambda: World(tmp_path, where="all"))
    off = World(tmp_path, where="off")
    asyncio.run(off.standbys.run(lambda: off.state, str))
    assert off.hosts == []


def test_no_standby_starts_while_launches_are_on_hold(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        world.held = "the run folder's file system is not responding"
        polls = world.polls
        await until(lambda: world.polls > polls + 3)
        assert world.hosts == []
        world.held = ""
        await until(lambda: world.hosts == ["b", "c"])

    run_scenario(scenario, lambda: World(tmp_path))


def test_relaunches_are_limited_and_a_disconnected_standby_is_not_used(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for count in range(standbys.MAX_LAUNCHES):
            await until(lambda n=count: world.hosts.count("b") == n + 1)
            world.report_ready(b"x", "b")
            world.standbys.lost(b"x")
            assert world.standbys.take(Replica(0, ("b",)), 2) is None
            [step for step in world.launched if step.request.hosts == ("b",)][-1].over.set()
        world.state = RunState(world.state.replicas, spares=("b", "d"))
        await until(lambda: "d" in world.hosts)
        assert world.hosts.count("b") == standbys.MAX_LAUNCHES

    run_scenario(scenario, lambda: World(tmp_path))


def test_multi_node_replica_needs_a_standby_on_each_node(tmp_path):
    async def scenario(world):
        await until(lambda: world.hosts == ["b", "c", "a"])
        replica = Replica(0, ("a", "c"))
        world.report_ready(b"x", "a")
        assert world.standbys.take(replica, 2) is None
        world.report_ready(b"y", "c")
        name, group = world.standbys.take(replica, 2)
        command = {"type": "take", "replica": 0, "step": 2, "hosts": "a,c"}
        assert world.sent[-2:] == [(b"x", command), (b"y", command)]
        assert group.members(name) == {step.request.name: 7 for step in world.launched[1:3]}
        await group.kill()
        await group.wait()
        assert [step.over.is_set() for step in world.launched[:3]] == [False, True, True]

    run_scenario(scenario, lambda: World(tmp_path, hosts=2))


def test_no_standby_starts_during_recovery(tmp_path):
    world = World(tmp_path)
    broken = RunState((Replica(0, ("a",), state=State.BROKEN),), spares=("b",))
    polls = iter([broken, broken])

    async def poll() -> None:
        with pytest.raises(RuntimeError):  # the iterator is exhausted
            await world.standbys.run(lambda: next(polls), str)

    asyncio.run(poll())
    assert world.hosts == []
