"""A replacement for asyncio.wait_for that never loses a cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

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
