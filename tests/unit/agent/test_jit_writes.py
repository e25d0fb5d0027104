"""How long an agent waits for its ranks' just-in-time checkpoint, on a simulated clock."""

import asyncio
from types import SimpleNamespace

import pytest

from slurm_ft.agent import jit

ARMED, WRITING, OFF = ({"state": state} for state in ("armed", "writing", "off"))
DONE = {"state": "done", "step": 7, "error": ""}


@pytest.mark.parametrize(
    ("before", "script", "seconds", "error"),
    [
        ([], {}, 0, None),
        ([ARMED, OFF], {}, 0, None),
        ([{"state": "listening"}], {1: WRITING, 30: DONE}, 30, ""),
        ([ARMED], {}, 6, "rank 0 made no progress for 5 s"),
        ([ARMED], {1: WRITING}, 62, "rank 0 made no progress for 60 s"),
        ([ARMED], {**dict.fromkeys(range(1, 300, 50), WRITING), 300: DONE}, 300, ""),
        ([ARMED, WRITING], {30: DONE}, 30, ""),
        ([ARMED], {1: WRITING, 9: "dies"}, 9, "rank 0 exited before it had finished"),
        ([ARMED], {1: WRITING, 9: "cancel"}, 9, "the ranks were stopped before they had finished"),
    ],
)
def test_wait(monkeypatch, before, script, seconds, error):
    now = 0
    running = [0]
    reports = []
    monkeypatch.setattr(jit, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(jit, "POLL_INTERVAL", 0)
    socket = SimpleNamespace(ranks=lambda: [0], send=lambda *_: True, drain=lambda _: None)

    async def main():
        nonlocal now
        writes = jit.JitWrites(1, 60.0, socket, lambda: running, reports.append, lambda: None)
        for packet in before:
            writes.handle_packet(0, packet)
        task = asyncio.ensure_future(writes.write())
        for now in range(1000):
            action = script.get(now)
            if isinstance(action, dict):
                writes.handle_packet(0, action)
            elif action:
                running.clear() if action == "dies" else writes.cancel()
            for _ in range(5):
                await asyncio.sleep(0)
            if task.done():
                return

    asyncio.run(main())
    assert (now, reports[-1]["result"]["error"] if reports else None) == (seconds, error)
