"""Waiting in tests: poll a condition until a deadline, never sleep for a fixed time."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

import pytest

T = TypeVar("T")

TIMEOUT = 60.0
STARTUP = 300.0
"""The timeout for a wait that includes a run's first start. Beside other tests, importing torchtitan can take 90 s."""


class WaitTimeout(pytest.fail.Exception):
    """A wait has reached its deadline. Unlike a wrong value, that can be the fault of a loaded machine."""


def wait_until(
    condition: Callable[[], T], seconds: float = TIMEOUT, what: str = "", exited: Callable[[], bool] = bool
) -> T:
    """Return the first true value of `condition()`.

    Fails the test after `seconds`, or as soon as `exited()` says that the run which should meet the condition is gone.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + seconds
    while True:
        started = time.monotonic()
        gone = exited()  # Checked first: a run may meet the condition just before it exits.
        if value := condition():
            return value
        if gone:
            pytest.fail(f"the run exited while waiting for: {what or condition}")
        if started > deadline:
            raise WaitTimeout(f"timed out after {seconds:g} s waiting for: {what or condition}")
        # Conditions parse whole logs and scan /proc. Poll expensive ones less often, to leave the CPU to the run.
        time.sleep(min(0.01 + 10 * (time.monotonic() - started), 0.25))


async def until(condition: Callable[[], T], seconds: float = TIMEOUT / 2, what: str = "") -> T:
    """`wait_until` for use inside an event loop."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise WaitTimeout(f"timed out after {seconds:g} s waiting for: {what or condition}")
        await asyncio.sleep(0.005)
    return value


def run(coroutine: Awaitable[None]) -> None:
    """Run a coroutine in a new event loop, with a timeout."""

    async def with_timeout() -> None:
        async with asyncio.timeout(TIMEOUT):
            await coroutine

    asyncio.run(with_timeout())
