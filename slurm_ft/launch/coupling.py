"""Ends a job step of several nodes when one of its agents fails.

`srun --kill-on-bad-exit` would do that at once, but the ranks on the other nodes may first have to write a just-in-time
checkpoint. So the launcher reports the failure, and the controller decides when the others are killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

from slurm_ft.launch.base import Ended, Launchable, StepHandle
from slurm_ft.launch.process import WatchedProcess

POLL_INTERVAL = 0.1
MAX_POLL_RATE = 200.0
"""Reads per second of all job steps' logs together."""


class CoupledStep(StepHandle):
    """Base class of job steps whose agents end together."""

    before_kill: Callable[[int, Ended], Awaitable[None]] | None = None
    """Awaited with the node index and the result of the first agent that fails, before the others are killed."""

    async def _agent_failed(self, index: int, ended: Ended) -> None:
        if self.before_kill:
            await self.before_kill(index, ended)

    async def _wait_coupled(
        self, request: Launchable, launcher: WatchedProcess, failure: re.Pattern[str], kill: signal.Signals
    ) -> int | None:
        """Returns the exit code of a launcher process such as srun.

        `failure` matches the line that it logs for a failed agent, and captures the node. The signal `kill` makes it
        kill the remaining agents.
        """

        async def couple() -> None:
            match = await _first_match(request.log, failure)
            host = match[1]
            if host in request.hosts:
                await self._agent_failed(request.hosts.index(host), Ended(None, match.string))
            launcher.signal(kill)

        if len(request.hosts) == 1:
            return await launcher.wait()
        task = asyncio.ensure_future(couple())
        try:
            return await launcher.wait()
        finally:
            task.cancel()


def _poll_interval() -> float:
    """Each followed log has a thread, so the thread count bounds the number of logs that share MAX_POLL_RATE."""
    return max(POLL_INTERVAL, threading.active_count() / MAX_POLL_RATE)


async def _first_match(log: Path, pattern: re.Pattern[str]) -> re.Match[str]:
    """Waits for a matching line. If the log is unavailable, the missing heartbeats reveal the failure later."""
    loop = asyncio.get_running_loop()
    matches = asyncio.Queue[re.Match[str]]()
    stop = threading.Event()

    def follow() -> None:  # in a thread, because the run folder's file system may hang
        rest = b""
        with contextlib.suppress(OSError, RuntimeError), open(log, "rb", buffering=0) as file:
            while not stop.wait(_poll_interval()):
                *lines, rest = (rest + file.read()).split(b"\n")
                for line in lines:
                    if match := pattern.match(line.decode(errors="replace")):
                        loop.call_soon_threadsafe(matches.put_nowait, match)  # RuntimeError if the loop is closed
                        return

    threading.Thread(target=follow, name="job step log", daemon=True).start()
    try:
        return await matches.get()
    finally:
        stop.set()
