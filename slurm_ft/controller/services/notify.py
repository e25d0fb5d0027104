"""Runs the user's `--on-event` command for important events.

Only newly recorded events cause a notification, so a controller that takes over repeats none. The command never blocks
the run, apart from a short wait at its end.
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
from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind, get_reason
from slurm_ft.core.reasons import Reason
from slurm_ft.core.roles import role_of, with_role
from slurm_ft.core.rollback_state import Rollback
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RunState, State
from slurm_ft.launch.health_check import KILL_TIMEOUT, check_argv, check_environment
from slurm_ft.launch.process import describe_exit
from slurm_ft.run_folder.paths import RunPaths

log = logging.getLogger("slurm_ft.controller")

SCHEMA = 1
FINAL_TIMEOUT = 10.0
"""Seconds for all pending notifications at the end of the run, during which the nodes stay allocated."""
MAX_PENDING = 20
MAX_MESSAGE_LENGTH = 1000
"""Maximum characters in a message, which may include the program's output."""
NOTE_KINDS: dict[notes.Topic | None, str] = {
    notes.Topic.STALLED: "stands_still",
    notes.Topic.VOTES_FAILING: "votes_failing",
    notes.Topic.BAD_LOSS: "loss_not_finite",
}


def notice(event: Event, before: RunState) -> tuple[str, str] | None:
    """Returns the kind and message of an event's notification, or None. `before` is the state before the event."""
    data = event.data
    replica = with_role(event.replica, role_of(before.roles, event.replica))
    match event.kind:
        case Kind.STEP_ENDING if data["then"] == State.FAILED:
            known = before.replica_of(event)
            duplicate = known is not None and (known.then is State.FAILED or known.is_stranded)
            when = " in this job" if get_reason(data) is Reason.NODES_LOST else ""
            ends_with_run = known is not None and known.is_vacant
            headline = f"replica {replica} will not be restarted{when}"
            return None if duplicate or ends_with_run else _given_up(event, headline)
        case Kind.STRANDED:
            return _given_up(event, f"the run continues without replica {replica}")
        case Kind.HOST_REPLACED if data["bad"] != data["spare"]:
            return "spare_used", f"spare node {data['spare']} replaces {data['bad']} in replica {replica}"
        case Kind.JOB_JOINED:
            return "job_joined", f"job {data.get('task') or data['job_id']} has joined with {','.join(data['hosts'])}"
        case Kind.JOB_REFUSED:
            return "job_refused", f"job {data['job_id']} cannot join: {data['why']}"
        case Kind.JOB_LEFT if departure := before.jobs[data["job"]].departure:
            return "job_left", departure.why
        case Kind.HOST_SLOW:
            return "slow_host", str(data["what"])
        case Kind.WEIGHTS if data["odd"] and before.divergence is None:
            return "weights_part", str(data["what"])
        case Kind.LOSS_ROSE:
            return "loss_rose", str(data["what"])
        case Kind.ROLLED_BACK:
            return "rolled_back", f"the run has rolled back {Rollback.of(data).description}"
        case Kind.NOTE if kind := NOTE_KINDS.get(notes.topic(event)):
            return kind, notes.text_of(event)
        case Kind.RUN_ENDED:
            return "ended", f"the run has ended with exit code {data['code']}: {data['why']}"
    return None


def _given_up(event: Event, headline: str) -> tuple[str, str]:
    """Shortens a long cause, so that the advice is not cut off."""
    advice = f"; {event.data['advice']}" if "advice" in event.data else ""
    return "given_up", f"{headline}: {event.data['why']}"[: max(0, MAX_MESSAGE_LENGTH - len(advice))] + advice


class Notifier:
    """Runs the command for one notification at a time, passed as JSON on standard input."""

    def __init__(self, command: str, paths: RunPaths, name: str, timeout: float = Policy.on_event_timeout) -> None:
        self._timeout = timeout
        self._command = command
        self._paths = paths
        self._name = name
        self._pending: deque[bytes] = deque(maxlen=MAX_PENDING)
        self._task: asyncio.Task[None] | None = None

    def observe(self, event: Event, before: RunState, job_id: str) -> None:
        """Queues a notification if the event calls for one."""
        notification = notice(event, before) if self._command else None
        if notification is None:
            return
        kind, message = notification
        payload = {
            "schema": SCHEMA,
            "run": self._name,
            "job_id": job_id,
            "kind": kind,
            "replica": event.replica,
            **({"role": role_of(before.roles, event.replica) or None} if before.roles else {}),
            "what": message[:MAX_MESSAGE_LENGTH],
            "time": datetime.fromtimestamp(event.t, UTC).isoformat(timespec="seconds").replace("+00:00", "Z"),
            "exit_code": event.data["code"] if event.kind is Kind.RUN_ENDED else None,
        }
        if len(self._pending) == MAX_PENDING:
            log.warning("on_event is too slow: %d notifications are pending; dropping the oldest", MAX_PENDING)
        self._pending.append(json.dumps(payload).encode() + b"\n")
        if self._task is None or self._task.done():
            self._task = asyncio.ensure_future(self._deliver())

    async def end(self) -> None:
        """Delivers pending notifications for up to FINAL_TIMEOUT seconds."""
        if self._task is None:
            return
        await asyncio.wait([self._task], timeout=FINAL_TIMEOUT)
        if not self._task.done():
            log.warning("on_event did not finish within %g s of the end of the run", FINAL_TIMEOUT)
        await self.cancel()

    async def cancel(self) -> None:
        """Kills the running command and stops delivering."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _deliver(self) -> None:
        while self._pending:
            if failure := await self._call(self._pending.popleft()):
                log.warning("on_event %s", failure)

    async def _call(self, text: bytes) -> str:
        """Runs the command once. Returns a description of its failure, or ''."""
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
            async with asyncio.timeout(self._timeout):
                process.stdin.write(text)
                process.stdin.close()
                output = await _last_line(process.stdout)
                code = await process.wait()
            ended = True
        except TimeoutError:
            return f"did not end within {self._timeout:g} s and was killed"
        finally:
            if not ended:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                with contextlib.suppress(TimeoutError):  # a process stuck in file system I/O may never exit
                    async with asyncio.timeout(KILL_TIMEOUT):
                        await process.wait()
        if code == 0:
            return ""
        return f"{describe_exit(code)}: {output}" if output else describe_exit(code)


READ_BYTES = 1 << 16
READ_INTERVAL = 0.01
"""Seconds between reads, so that a command with endless output cannot keep the controller busy."""


async def _last_line(stream: asyncio.StreamReader) -> str:
    """Reads the stream to its end, and returns the last line with unprintable characters replaced."""
    output = b""
    while chunk := await stream.read(READ_BYTES):
        output = (output + chunk)[-MAX_MESSAGE_LENGTH:]
        await asyncio.sleep(READ_INTERVAL)
    lines = output.decode(errors="replace").strip().splitlines()
    return "".join(char if char.isprintable() else "?" for char in lines[-1]) if lines else ""
