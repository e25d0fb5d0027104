"""Drives `slurm-ft top` with textual's pilot on an 80x24 screen."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from textual.pilot import Pilot

from slurm_ft.observe.render.top import Top
from slurm_ft.observe.render.top_data import Watch
from slurm_ft.run_folder.paths import RunPaths
from tests.support.histories import T0

Scenario = Callable[["Screen"], Awaitable[None]]


class Screen:
    """Reads the screen and presses keys."""

    def __init__(self, app: Top, pilot: Pilot[None]) -> None:
        self.app = app
        self._pilot = pilot

    @property
    def text(self) -> str:
        return "\n".join(strip.text.rstrip() for strip in self.app.screen._compositor.render_strips())

    async def shows(self, *expected: str) -> str:
        """Waits until the screen contains all the given strings, and returns its text."""
        deadline = time.monotonic() + 10
        while not all(string in self.text for string in expected):
            assert time.monotonic() < deadline, f"{expected} are not on the screen:\n{self.text}"
            await self._pilot.pause(0.01)
        return self.text

    async def press(self, *keys: str) -> None:
        await self._pilot.press(*keys)


def watch(paths: RunPaths, scenario: Scenario, at: float = 30.0) -> None:
    """Runs `scenario` against the app, with the clock at `at` seconds after the start of the run."""

    async def live() -> None:
        app = Top(Watch(paths, now=lambda: T0 + at))
        async with app.run_test(size=(80, 24)) as pilot:
            await scenario(Screen(app, pilot))

    asyncio.run(live())
