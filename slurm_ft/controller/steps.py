"""The steps of a run: those of its replicas, those of the keepers, and looks at hosts that carry no replica.

What is known of a host is in the log (host_unfit, host_fit, host_replaced, host_returned), so a restarted controller
knows it too.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import NamedTuple

from slurm_ft.controller.agents import Peers
from slurm_ft.controller.standbys import Standbys, combine_steps
from slurm_ft.controller.tasks import Spawn
from slurm_ft.core.state import Replica
from slurm_ft.launch.base import Ended, Launcher, StepHandle, StepRequest
from slurm_ft.launch.group import StepGroup
from slurm_ft.paths import RunPaths

ESCALATE_AFTER = 10.0
"""Seconds that a step may take to end after each of: shutdown by its agents, TERM, KILL."""
END_POLL = 0.05

Exited = Callable[[int, int, Ended], None]
LostAgents = Callable[[], list[bool]]
"""Returns for each lost agent of a step whether its host is unreachable."""


class Launched(NamedTuple):
    """A step: the number of its first process, and its name where it is not the usual one."""

    pid: int
    name: str = ""


class Steps:
    """The step of each replica. `do` runs a task of the controller; `exited(replica, step, ended)` hears of ends."""

    def __init__(
        self, paths: RunPaths, launcher: Launcher, peers: Peers, standbys: Standbys, do: Spawn, exited: Exited
    ) -> None:
        self._paths, self._launcher, self._peers, self._standbys = paths, launcher, peers, standbys
        self._do, self._exited = do, exited
        self._steps: dict[int, tuple[StepHandle, asyncio.Event]] = {}
        self._numbers: dict[int, int] = {}

    def launch(self, replica: Replica, step: int) -> Launched:
        """Start a step, or take one that stands by. Raises LaunchError."""
        name, handle = self._standbys.take(replica, step) or ("", self._launcher.launch(self._request(replica, step)))
        self._watch(replica.id, step, handle)
        return Launched(handle.pid, name)

    def adopt(self, replica: Replica, pid: int) -> None:
        """Record over the step that an earlier controller has started."""
        members = StepGroup.members(replica.step_name) or {replica.step_name: pid}
        steps = {
            name: self._launcher.adopt(self._request(replica, replica.step, name), leader)
            for name, leader in members.items()
        }
        self._watch(replica.id, replica.step, combine_steps(steps)[1])

    def end(self, replica: Replica, grace: float, lost: LostAgents) -> None:
        """End a step: by its agents, then by TERM, then by KILL. The task of a lost agent never exits, so its step is
        killed as soon as the other agents have left."""
        self._do(self._escalate(replica, grace, lost))

    def mark_agents_exited(self, replica: int, step: int) -> None:
        """All agents of a step have said that they leave."""
        if self._numbers.get(replica) == step:
            self._steps[replica][0].mark_agents_exited()

    def detach(self) -> None:
        """The steps belong to somebody else now: end what we have of them here, and nothing of theirs."""
        for handle, _ in self._steps.values():
            handle.detach()

    def _request(self, replica: Replica, step: int, name: str = "") -> StepRequest:
        return StepRequest(self._paths, replica.id, step, replica.hosts, name)

    def _watch(self, replica: int, step: int, handle: StepHandle) -> None:
        over = asyncio.Event()
        self._steps[replica], self._numbers[replica] = (handle, over), step
        self._do(self._await(replica, step, handle, over))

    async def _await(self, replica: int, step: int, handle: StepHandle, over: asyncio.Event) -> None:
        ended = await handle.wait()
        # What the agents said last may still be on its way: it names the cause, the step's end does not.
        await asyncio.sleep(0)
        over.set()
        self._exited(replica, step, ended)

    async def _escalate(self, replica: Replica, grace: float, lost: LostAgents) -> None:
        handle, over = self._steps[replica.id]

        async def agents_leave(seconds: float) -> bool:
            deadline = time.monotonic() + seconds
            while not await _within(END_POLL, over):
                if not self._peers.has_step(replica.id, replica.step) and lost():
                    break
                if time.monotonic() > deadline:
                    return False
            return True

        told = self._peers.send_to_replica(replica, {"type": "shutdown", "grace": grace})
        if told and not await agents_leave(grace + ESCALATE_AFTER):
            await handle.terminate()
            await agents_leave(ESCALATE_AFTER)
        if not over.is_set():
            await handle.kill(unreachable=bool(lost()) and all(lost()))


async def _within(seconds: float, over: asyncio.Event) -> bool:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(over.wait(), seconds)
    return over.is_set()
