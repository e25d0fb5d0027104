"""Slot supervision with fake job steps. Does not need Monarch."""

from __future__ import annotations

import asyncio
import concurrent.futures
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.core.spec import Budget, Policy
from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Ended, Request
from slurm_ft.monarch import slots as monarch_slots
from slurm_ft.monarch.slots import Slot, Slots
from slurm_ft.run_folder.paths import RunPaths
from tests.waiting import wait_until


class Step:
    """A fake job step that exits when the test calls `end`."""

    def __init__(self) -> None:
        self.ended: concurrent.futures.Future[Ended] = concurrent.futures.Future()

    async def wait(self) -> Ended:
        return await asyncio.shield(asyncio.wrap_future(self.ended))

    async def kill(self) -> None:
        self.end()

    def end(self) -> None:
        if not self.ended.done():
            self.ended.set_result(Ended(1, "the step exited with code 1"))


class Steps:
    def __init__(self) -> None:
        self.started: list[Step] = []
        self.hosts: list[str] = []

    def launch(self, request: Request) -> Step:
        self.hosts += request.hosts
        self.started.append(Step())
        return self.started[-1]


def test_replacement_skips_a_slot_that_failed_again(tmp_path: Path) -> None:
    steps: Any = Steps()
    slots = Slots(RunPaths(tmp_path / "run"), lambda: steps, ["h0"], 1, "127.0.0.1", heartbeat_timeout=60.0)

    def up(incarnation: int) -> Slot:
        wait_until(lambda: len(steps.started) > incarnation)
        slot = slots._slots[0]
        assert slot.incarnation == incarnation
        slot.up.set_result(None)
        return slot

    def lose(slot: Slot) -> None:
        steps.started[slot.incarnation].end()
        slot.lost.result(10)

    try:
        first = up(0)
        lose(first)
        lose(up(1))
        with ThreadPoolExecutor() as pool:
            asked = pool.submit(slots.replacement, first, 20.0)  # the third incarnation starts after a backoff
            third = up(2)
            assert asked.result(20) is third
        lose(third)
    finally:
        slots.close()
        wait_until(lambda: not slots._loop.is_running())
        slots._loop.close()
    assert len(steps.started) == 3, "a step was started although the job is closed"


def test_crash_loop_restarts_then_uses_a_spare_then_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monarch_slots, "POLICY", Policy(step=Budget(1, 600.0), backoff=0.0))
    steps: Any = Steps()
    slots = Slots(RunPaths(tmp_path / "run"), lambda: steps, ["h0", "h1"], 1, "127.0.0.1", heartbeat_timeout=60.0)
    try:
        for incarnation in range(4):
            wait_until(lambda: len(steps.started) > incarnation)  # noqa: B023
            steps.started[incarnation].end()
        with pytest.raises(LaunchError, match=r"slots \[0\] exhausted their restart budget"):
            slots.current(20.0)
        assert steps.hosts == ["h0", "h0", "h1", "h1"]
    finally:
        slots.close()
        wait_until(lambda: not slots._loop.is_running())
        slots._loop.close()


class SlowToKill(Step):
    """A fake job step that dies some time after the kill request, as in Slurm."""

    async def kill(self) -> None:
        self.kill_task = asyncio.ensure_future(self._exit_later())

    async def _exit_later(self) -> None:
        for _ in range(100):  # turns of the loop
            await asyncio.sleep(0)
        self.end()


def test_close_waits_for_kill_requests(tmp_path: Path) -> None:
    steps: Any = Steps()
    steps.launch = lambda request: steps.started.append(SlowToKill()) or steps.started[-1]
    slots = Slots(RunPaths(tmp_path / "run"), lambda: steps, ["h0"], 1, "127.0.0.1", heartbeat_timeout=60.0)
    wait_until(lambda: steps.started)
    slots.close()
    wait_until(lambda: not slots._loop.is_running())
    assert steps.started[0].ended.done()
    assert not asyncio.all_tasks(slots._loop)
    slots._loop.close()
