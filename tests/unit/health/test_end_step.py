"""The srun of a pair is ended even if its test has been cancelled."""

import asyncio
import contextlib
from types import SimpleNamespace

from slurm_ft.health import pairs


def test_a_cancelled_task_kills_an_srun_that_outlasts_sigterm(monkeypatch):
    monkeypatch.setattr(pairs, "EXIT_TIMEOUT", 0.01)

    async def scenario():
        killed = asyncio.Event()
        client = SimpleNamespace(terminate=lambda: None, kill=killed.set, communicate=killed.wait)
        asyncio.current_task().cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
        await pairs.end_step(client, has_finished=False)
        return killed.is_set()

    assert asyncio.run(scenario())
