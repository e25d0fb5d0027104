"""Waiting for and canceling a mesh Future."""

from __future__ import annotations

import asyncio
import concurrent.futures

import pytest

from slurm_ft.mesh.future import Future


def test_future_supports_repeated_waits() -> None:
    raw: concurrent.futures.Future[int] = concurrent.futures.Future()
    converted = []

    def convert(value: int) -> int:
        converted.append(value)
        return value + 1

    future = Future(raw, convert)
    with pytest.raises(TimeoutError, match="the call is still running"):
        future.get(0.01)
    with pytest.raises(TimeoutError):
        future.exception(0.01)

    async def time_out_then_succeed() -> int:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(future.as_asyncio(), 0.01)
        assert not future.cancelled()
        raw.set_result(1)
        return await future + await future.as_asyncio()

    assert asyncio.run(time_out_then_succeed()) == 4
    assert future.get() == future.result(0) == 2 and future.exception() is None
    assert converted == [1]


def test_cancel_notifies_once_and_only_while_pending() -> None:
    cancellations = []
    future = Future(concurrent.futures.Future(), int, lambda: cancellations.append(1))
    assert future.cancel() and not future.cancel() and future.cancelled() and cancellations == [1]
    raw: concurrent.futures.Future[int] = concurrent.futures.Future()
    raw.set_result(1)
    assert not Future(raw, int, lambda: cancellations.append(2)).cancel() and cancellations == [1]
