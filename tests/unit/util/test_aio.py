"""wait_for returns results, times out, and never loses a cancellation."""

import asyncio
import contextlib

import pytest

from slurm_ft.util.aio import wait_for
from tests.support.waiting import run


@pytest.mark.parametrize("fails", [False, True])
def test_cancellation_wins_over_a_simultaneous_result(fails: bool) -> None:
    async def scenario() -> None:
        future = asyncio.get_running_loop().create_future()
        waiting = asyncio.ensure_future(wait_for(future, 60))
        await asyncio.sleep(0)
        future.set_exception(OSError()) if fails else future.set_result(1)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    run(scenario())


def test_cleanup_of_a_cancelled_task_still_gets_results_and_timeouts() -> None:
    async def clean_up() -> str:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        with pytest.raises(TimeoutError):
            await wait_for(asyncio.Event().wait(), 0.01)
        return await wait_for(asyncio.sleep(0, "cleaned"), 60)

    async def scenario() -> None:
        task = asyncio.ensure_future(clean_up())
        await asyncio.sleep(0)
        task.cancel()
        assert await task == "cleaned"

    run(scenario())
