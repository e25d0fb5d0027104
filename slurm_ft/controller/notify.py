"""Telling those who are not looking: the owner's command (`--on-event`), and the comment of the Slurm job.

What is told are events that this controller records. A controller that takes over finds them in the log, where they
count as told. Nobody waits for any of this but the end of the run, and that a short while.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import os
import signal
import time
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime

from slurm_ft import env
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RunState, State
from slurm_ft.errors import UsageError
from slurm_ft.io_thread import IOThread
from slurm_ft.launch.base import Allocation
from slurm_ft.launch.health_check import KILL_TIMEOUT, check_argv, check_environment
from slurm_ft.launch.process import describe_exit
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable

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


class Teller:
    """Runs a command for each notice, one after the other, with the notice in JSON on its standard input."""

    def __init__(self, command: str, paths: RunPaths, name: str) -> None:
        self._command, self._paths, self._name = command, paths, name
        self._waiting: deque[bytes] = deque(maxlen=MOST_WAITING)
        self._work: asyncio.Task[None] | None = None

    def hear(self, event: Event, before: RunState, job_id: str) -> None:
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
        await self.let_go()

    async def let_go(self) -> None:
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


MARK = "slurm-ft: "
"""Begins a comment of ours."""
LOOK_EVERY = 1.0
COMMENT_EVERY = 60.0
ASK_EVERY = 3600.0
SLURM_WITHIN = 5.0


def summary(state: RunState, training: RunProgress) -> str:
    """The run in a few words, none of which is anybody else's."""
    how = "stopping" if state.stop else "running"
    how = how if state.ended is None else f"exit code {state.ended}"
    restarts = sum(len(replica.restarts) for replica in state.replicas)
    steps = [known.step or len(known.committed) for known in training.replicas.values()]
    return f"{MARK}{how}, {restarts} restart{'' if restarts == 1 else 's'}, step {max(steps, default=0)}"


class JobComment:
    """Keeps the summary in the job's comment, for who looks at squeue and sacct, unless the job has a comment of its
    own. `ends` is when the job reaches its time limit, as far as Slurm says that."""

    def __init__(self, allocation: Allocation | None, client: SlurmClient | None = None) -> None:
        self._job = "" if allocation is None else allocation.slurm_id
        self._client = client or SlurmClient(timeout=SLURM_WITHIN)
        self._allowed = True
        self._thread: IOThread | None = None
        self.ends: float | None = None

    async def run(self, state: Callable[[], RunState], words: Callable[[], str]) -> None:
        """Write it when something has happened to a replica, once a minute at most. Slurm is asked at the start, which
        also finds what an earlier session has left, and once an hour: a time limit may be put off."""
        if not self._job:
            return
        self._thread = IOThread("comment")
        told, at = _incidents(state()), -math.inf
        while True:
            now, new = time.monotonic(), _incidents(state())
            if now - at >= (COMMENT_EVERY if new != told else ASK_EVERY):
                await self._thread.do(lambda new=new != told: self._exchange(words(), new))  # type: ignore[misc]
                told, at = new, now
            await asyncio.sleep(LOOK_EVERY)

    async def end(self, words: str) -> None:
        """The last word, which stays in the accounting."""
        if self._thread is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._thread.do(lambda: self._exchange(words, True)), LAST_WITHIN)

    def _exchange(self, words: str, new: bool) -> None:
        """Ask Slurm about the job, and write these words if there is something new or an old comment of ours."""
        try:
            answer = self._client.note(self._job)
            if isinstance(answer, Unreachable):
                return
            self.ends = time.time() + answer.time_left if isinstance(answer.time_left, int) else None
            ours = answer.comment.startswith(MARK)
            if self._allowed and (ours or (new and not answer.comment)):
                self._client.comment(self._job, words)
        except UsageError:  # the site does not want it
            self._allowed = False


def _incidents(state: RunState) -> tuple[str, int]:
    """Changes with each repair, and when the run is stopped."""
    return state.stop, sum(len(replica.restarts) for replica in state.replicas)
