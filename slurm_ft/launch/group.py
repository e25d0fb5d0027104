"""Several single-node job steps that act as the job step of one replica.

Slurm cannot add a node to a job step, so a multi-node replica that restarts from standby agents has one on each node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from slurm_ft.core.srun_errors import NODE_FAILURE
from slurm_ft.launch.base import Ended, StepHandle
from slurm_ft.launch.coupling import CoupledStep


class StepGroup(CoupledStep):
    """A StepHandle for several job steps. `steps` maps names to handles, in the order of the replica's nodes."""

    def __init__(self, steps: Mapping[str, StepHandle]) -> None:
        self._steps = list(steps.values())
        self.pid = self._steps[0].pid
        self.name = ",".join(f"{name}:{step.pid}" for name, step in steps.items())

    @staticmethod
    def members(name: str) -> dict[str, int]:
        """Returns the names and PIDs in a group's name, or nothing for the name of a plain step."""
        pairs = (member.rsplit(":", 1) for member in name.split(",") if ":" in member)
        return {step: int(pid) for step, pid in pairs}

    async def wait(self) -> Ended:
        """The first failure ends the other steps and is the result."""
        waits = [asyncio.ensure_future(step.wait()) for step in self._steps]
        try:
            for finished in asyncio.as_completed(waits):
                ended = await finished
                has_failed = ended.code or NODE_FAILURE.search(ended.what)
                if has_failed:
                    index = next(n for n, wait in enumerate(waits) if wait.done() and wait.result() is ended)
                    await self._agent_failed(index, ended)
                    await self.kill()
                    await asyncio.wait(waits)
                    break
            return ended
        finally:
            for wait in waits:
                wait.cancel()

    async def terminate(self) -> None:
        await asyncio.gather(*(step.terminate() for step in self._steps))

    async def kill(self, unreachable: bool = False) -> None:
        await asyncio.gather(*(step.kill(unreachable) for step in self._steps))

    def mark_agents_exited(self) -> None:
        for step in self._steps:
            step.mark_agents_exited()

    def detach(self) -> None:
        for step in self._steps:
            step.detach()
