"""Runs the job steps that the controller has ordered from this job."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Ended, Launcher, StepHandle, StepRequest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.aio import Spawn
from slurm_ft.wire.job_messages import StepOrder, StepResult, StepWish


@dataclass
class _Step:
    handle: StepHandle | None
    wish: StepWish = "run"
    ended: Ended | None = None


class OrderedSteps:
    """Makes this job's job steps match the latest orders. `on_change` is called when one has started or ended."""

    def __init__(self, paths: RunPaths, launcher: Launcher, spawn: Spawn, on_change: Callable[[], None]) -> None:
        self._paths = paths
        self._launcher = launcher
        self._spawn = spawn
        self._on_change = on_change
        self._steps: dict[str, _Step] = {}  # ended ones stay, because a new controller may ask for them
        self._ordered: set[str] = set()

    @property
    def results(self) -> dict[str, StepResult | None]:
        """Maps each ordered job step that was started to its result, or to None while it runs."""
        return {name: _result(self._steps[name].ended) for name in self._ordered if name in self._steps}

    def follow(self, orders: Mapping[str, StepOrder]) -> None:
        self._ordered = set(orders)
        for name, order in orders.items():
            if name not in self._steps:
                self._start(name, order)
            if name in self._steps:
                self._update(self._steps[name], order)
        for name, step in self._steps.items():
            if name not in orders and step.handle and step.ended is None and step.wish != "kill":
                step.wish = "kill"
                self._spawn(step.handle.kill(unreachable=True))

    def _start(self, name: str, order: StepOrder) -> None:
        if order["wish"] != "run":
            self._steps[name] = _Step(None, ended=Ended(None, "the job step was cancelled before its start"))
        elif self._launcher.hold_reason():  # the next orders repeat it
            return
        else:
            self._steps[name] = self._launch(order)
        self._on_change()

    def _launch(self, order: StepOrder) -> _Step:
        request = StepRequest(self._paths, order["replica"], order["step"], tuple(order["hosts"]))
        try:
            handle = self._launcher.launch(request)
        except LaunchError as error:
            return _Step(None, ended=Ended(None, error.message))
        step = _Step(handle)
        self._spawn(self._wait_for_exit(step, handle))
        return step

    async def _wait_for_exit(self, step: _Step, handle: StepHandle) -> None:
        step.ended = await handle.wait()
        self._on_change()

    def _update(self, step: _Step, order: StepOrder) -> None:
        if step.handle is None or step.ended is not None:
            return
        if order["have_agents_exited"]:
            step.handle.mark_agents_exited()
        if order["wish"] not in ("run", step.wish):
            step.wish = order["wish"]
            self._spawn(step.handle.terminate() if step.wish == "terminate" else step.handle.kill())

    async def kill_all(self, timeout: float) -> None:
        """Kills the job steps that still run, and waits for up to `timeout` seconds until they have ended."""
        running = [step.handle for step in self._steps.values() if step.handle and step.ended is None]
        await asyncio.gather(*(handle.kill() for handle in running))
        deadline = asyncio.get_running_loop().time() + timeout
        while any(step.ended is None for step in self._steps.values()):
            if asyncio.get_running_loop().time() > deadline:
                return
            await asyncio.sleep(0.05)


class InheritedSteps(OrderedSteps):
    """The job steps of a process that has died with their srun clients. Their agents, or the job's end, end them."""

    def _start(self, name: str, order: StepOrder) -> None:
        self._steps[name] = _Step(None)

    def _update(self, step: _Step, order: StepOrder) -> None:
        if step.ended is None and (order["have_agents_exited"] or order["wish"] != "run"):
            step.ended = Ended(None, "the job step has lost its srun")
            self._on_change()

    async def kill_all(self, timeout: float) -> None:
        pass


def _result(ended: Ended | None) -> StepResult | None:
    if ended is None:
        return None
    return {"code": ended.code, "what": ended.what, "unanswered": ended.unanswered}
