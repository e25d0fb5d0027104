"""Launches, adopts and terminates the job steps of replicas."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from slurm_ft.controller.agents import AgentRegistry, shutdown_command
from slurm_ft.controller.joined_jobs import JoinedJobs
from slurm_ft.controller.services.standbys import Standbys
from slurm_ft.core.state import Replica
from slurm_ft.launch.base import Ended, Launcher, StepHandle, StepRequest
from slurm_ft.launch.coupling import CoupledStep
from slurm_ft.launch.group import StepGroup
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.aio import Spawn

ESCALATE_AFTER = 10.0
"""Seconds for a job step to exit before termination escalates: from the shutdown command to SIGTERM, then SIGKILL."""
END_POLL = 0.05

Exited = Callable[[int, int, Ended], None]
BeforeKill = Callable[[int, int, Ended], Awaitable[None]]
"""Like `CoupledStep.before_kill`, with the replica as the first argument."""
LostAgents = Callable[[], list[bool]]
"""Returns for each lost agent of a job step whether its node is unreachable."""


class Launched(NamedTuple):
    """The PID of a job step's first process, and the job step's name unless it is the default."""

    pid: int
    name: str = ""


class Steps:
    """Tracks each replica's job step, and calls `exited(replica, step, ended)` when it exits."""

    def __init__(
        self,
        paths: RunPaths,
        launcher: Launcher,
        agents: AgentRegistry,
        standbys: Standbys,
        spawn: Spawn,
        exited: Exited,
        before_kill: BeforeKill,
        jobs: JoinedJobs,
    ) -> None:
        self._jobs = jobs
        self._paths = paths
        self._launcher = launcher
        self._agents = agents
        self._standbys = standbys
        self._spawn = spawn
        self._exited = exited
        self._before_kill = before_kill
        self._steps: dict[int, tuple[StepHandle, asyncio.Event]] = {}  # by replica; the event is set on its exit
        self._numbers: dict[int, int] = {}  # the number of each of those job steps

    def launch(self, replica: Replica, step: int) -> Launched:
        """Launches a job step, or uses standby agents if they are ready. Raises LaunchError."""
        name = ""
        handle: StepHandle
        if remote := self._jobs.run_step(replica, self._request(replica, step)):
            handle = remote
        elif standby := self._standbys.take(replica, step):
            name, handle = standby
        else:
            handle = self._launcher.launch(self._request(replica, step))
        self._watch(replica.id, step, handle)
        return Launched(handle.pid, name)

    def hold_reason(self) -> str | None:
        """Returns why the cluster should not be asked for another job step now, or None."""
        return self._launcher.hold_reason()

    def adopt(self, replica: Replica, pid: int) -> None:
        """Takes over a job step that an earlier controller launched."""
        request = self._request(replica, replica.step, replica.step_name)
        handle: StepHandle
        if remote := self._jobs.run_step(replica, request, is_adopted=True):
            handle = remote
        elif members := StepGroup.members(replica.step_name):
            # Each has only its own node. With all, it would kill its agent as soon as another one fails.
            steps = {
                name: self._launcher.adopt(replace(request, hosts=(host,), custom_name=name), leader)
                for host, (name, leader) in zip(replica.hosts, members.items(), strict=True)
            }
            handle = StepGroup(steps)
        else:
            handle = self._launcher.adopt(request, pid)
        self._watch(replica.id, replica.step, handle)

    def end(self, replica: Replica, grace: float, lost: LostAgents) -> None:
        """Terminates a job step with a shutdown command, then SIGTERM, then SIGKILL.

        The task of a lost agent never exits, so its job step is killed as soon as the other agents have exited.
        """
        self._spawn(self._terminate_then_kill(replica, grace, lost))

    def mark_agents_exited(self, replica: int, step: int) -> None:
        """Notes that all agents of a job step have announced their exit."""
        if self._numbers.get(replica) == step:
            handle, _ = self._steps[replica]
            handle.mark_agents_exited()

    def detach(self) -> None:
        """Releases local resources, and leaves the job steps running for another controller."""
        for handle, _ in self._steps.values():
            handle.detach()

    def _request(self, replica: Replica, step: int, name: str = "") -> StepRequest:
        return StepRequest(self._paths, replica.id, step, replica.hosts, name)

    def _watch(self, replica: int, step: int, handle: StepHandle) -> None:
        if isinstance(handle, CoupledStep):
            handle.before_kill = partial(self._before_kill, replica)
        done = asyncio.Event()
        self._steps[replica] = (handle, done)
        self._numbers[replica] = step
        self._spawn(self._wait_for_exit(replica, step, handle, done))

    async def _wait_for_exit(self, replica: int, step: int, handle: StepHandle, done: asyncio.Event) -> None:
        ended = await handle.wait()
        # Let the agents' last messages be handled first: they name the cause, and the job step's exit does not.
        await asyncio.sleep(0)
        done.set()
        self._exited(replica, step, ended)

    async def _terminate_then_kill(self, replica: Replica, grace: float, lost: LostAgents) -> None:
        handle, done = self._steps[replica.id]
        was_sent = self._agents.send_to_replica(replica, shutdown_command(replica, grace))
        if was_sent:
            have_exited = await self._wait_for_agents(replica, done, lost, grace + ESCALATE_AFTER)
            if not have_exited:
                await handle.terminate()
                await self._wait_for_agents(replica, done, lost, ESCALATE_AFTER)
        if not done.is_set():
            await handle.kill(unreachable=bool(lost()) and all(lost()))

    async def _wait_for_agents(self, replica: Replica, done: asyncio.Event, lost: LostAgents, seconds: float) -> bool:
        """Waits until the agents that are not lost have exited. Returns False if they outlast `seconds`."""
        deadline = time.monotonic() + seconds
        while not await _wait_for_event(END_POLL, done):
            only_lost_agents_remain = not self._agents.has_step(replica.id, replica.step) and lost()
            if only_lost_agents_remain:
                break
            if "writing" in self._agents.jit_states(replica):  # the agents time out a write that stalls
                deadline = time.monotonic() + seconds
            if time.monotonic() > deadline:
                return False
        return True


async def _wait_for_event(seconds: float, done: asyncio.Event) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await done.wait()
    return done.is_set()
