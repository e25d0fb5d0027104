"""Telling those who are not looking: the owner's command (`--on-event`), and the comment of the Slurm job.

What is told are events that this controller records. A controller that takes over finds them in the log, where they
count as told. Nobody waits for any of this but the end of the run, and that a short while.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
from collections import deque
from datetime import UTC, datetime

from slurm_ft import env
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import RunState, State
from slurm_ft.launch.health_check import KILL_TIMEOUT, check_argv, check_environment
from slurm_ft.launch.process import describe_exit
from slurm_ft.paths import RunPaths

log = logging.getLogger("slurm_ft.controller")

SCHEMA = 1
WITHIN = 30.0
"""Seconds that the owner's command has for one notice."""
LAST_WITHIN = 10.0
"""Seconds for all that is left to be told when the run has ended: its hosts wait for that."""
MOST_WAITING = 20
LONGEST = 1000
"""Letters of a sentence; a program's own words may be in it."""


def notice(event: Event, before: RunState) -> tuple[str, str] | None:
    """What an event, which comes after this state, tells the owner: its kind and a sentence. Most tell nothing."""
    data, replica = event.data, event.replica
    match event.kind:
        case Kind.STEP_ENDING if data["then"] == State.FAILED:
            known = replica is not None and before.replicas[replica].then is State.FAILED
            return None if known else ("given_up", f"replica {replica} is given up: {data['why']}")
        case Kind.HOST_REPLACED if data["bad"] != data["spare"]:
            return "spare_used", f"the spare {data['spare']} takes the place of {data['bad']} in replica {replica}"
        case Kind.HOST_SLOW:
            return "slow_host", str(data["what"])
        case Kind.WEIGHTS if data["odd"] and before.divergence is None:
            return "weights_part", str(data["what"])
        case Kind.NOTE if data.get("still"):
            return "stands_still", str(data["text"])
        case Kind.NOTE if data.get("bad_loss"):
            return "loss_not_finite", str(data["text"])
        case Kind.RUN_ENDED:
            return "ended", f"the run has ended with exit code {data['code']}: {data['why']}"
    return None


class Notifier:
    """Runs a command for each notice, one after the other, with the notice in JSON on its standard input."""

    def __init__(self, command: str, paths: RunPaths, name: str) -> None:
        self._command, self._paths, self._name = command, paths, name
        self._waiting: deque[bytes] = deque(maxlen=MOST_WAITING)
        self._work: asyncio.Task[None] | None = None

    def observe(self, event: Event, before: RunState, job_id: str) -> None:
        """An event is being recorded."""
        told = notice(event, before) if self._command else None
        if told is None:
            return
        value = {
            "schema": SCHEMA,
            "run": self._name,
            "job_id": job_id,
            "kind": told[0],
            "replica": event.replica,
            "what": told[1][:LONGEST],
            "time": datetime.fromtimestamp(event.t, UTC).isoformat(timespec="seconds").replace("+00:00", "Z"),
            "exit_code": event.data["code"] if event.kind is Kind.RUN_ENDED else None,
        }
        if len(self._waiting) == MOST_WAITING:
            log.warning("on_event is too slow: %d notices wait, and the oldest is dropped", MOST_WAITING)
        self._waiting.append(json.dumps(value).encode() + b"\n")
        if self._work is None or self._work.done():
            self._work = asyncio.ensure_future(self._tell())

    async def end(self) -> None:
        """Tell what is left, as far as there is time."""
        if self._work is None:
            return
        await asyncio.wait([self._work], timeout=LAST_WITHIN)
        if not self._work.done():
            log.warning("on_event has not ended within %g s after the run", LAST_WITHIN)
        await self.cancel()

    async def cancel(self) -> None:
        """End what runs."""
        if self._work is not None:
            self._work.cancel()
            await asyncio.gather(self._work, return_exceptions=True)

    async def _tell(self) -> None:
        while self._waiting:
            if wrong := await self._call(self._waiting.popleft()):
                log.warning("on_event %s", wrong)

    async def _call(self, text: bytes) -> str:
        """Run the command once; gives what went wrong, or ''."""
        try:
            process = await asyncio.create_subprocess_exec(
                *check_argv(self._command),
                env={**check_environment(os.environ), env.RUN: str(self._paths.root)},
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                start_new_session=True,
            )
        except OSError as error:
            return f"cannot be started: {error.strerror}"
        assert process.stdin is not None and process.stdout is not None
        ended = False
        try:
            async with asyncio.timeout(WITHIN):
                process.stdin.write(text)
                process.stdin.close()
                said = await _last_line(process.stdout)
                code = await process.wait()
            ended = True
        except TimeoutError:
            return f"did not end within {WITHIN:g} s and was killed"
        finally:
            if not ended:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                with contextlib.suppress(TimeoutError):  # what hangs in a dead file system is left to the kernel
                    await asyncio.wait_for(process.wait(), KILL_TIMEOUT)
        return f"{describe_exit(code)}{said and ': '}{said}" if code else ""


READ_AT_ONCE = 1 << 16
PAUSE = 0.01
"""Seconds between two readings: a command that prints without end must not keep the controller busy."""


async def _last_line(stream: asyncio.StreamReader) -> str:
    """The end of what a command prints, once it has printed all."""
    said = b""
    while piece := await stream.read(READ_AT_ONCE):
        said = (said + piece)[-LONGEST:]
        await asyncio.sleep(PAUSE)
    words = said.decode(errors="replace").strip().splitlines()
    return "".join(letter if letter.isprintable() else "?" for letter in words[-1]) if words else ""
