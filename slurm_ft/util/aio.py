"""Background tasks, and a replacement for asyncio.wait_for that never loses a cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


async def wait_for(awaitable: Awaitable[T], timeout: float | None) -> T:
    """Returns the result of `awaitable`, or cancels it and raises TimeoutError after `timeout` seconds.

    In Python 3.11, asyncio.wait_for ignores a cancellation that arrives just as `awaitable` finishes. A cancelled loop
    then keeps running, and its process never exits.
    """
    task = asyncio.current_task()
    assert task is not None
    cancellations = task.cancelling()
    try:
        return await asyncio.wait_for(awaitable, timeout)  # noqa: TID251
    finally:
        if task.cancelling() > cancellations:
            raise asyncio.CancelledError


class Tasks:
    """Runs coroutines in the background, and passes their exceptions to `on_error`."""

    def __init__(self, on_error: Callable[[BaseException], None]) -> None:
        self._on_error = on_error
        self.running: set[asyncio.Task[Any]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, object]) -> None:
        task = asyncio.ensure_future(coroutine)
        self.running.add(task)
        task.add_done_callback(self._on_done)

    async def cancel_all(self) -> None:
        for task in self.running:
            task.cancel()
        await asyncio.gather(*self.running, return_exceptions=True)

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self.running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_error(error)
