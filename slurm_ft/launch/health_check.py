"""Runs a node's health check command.

Any shell command can be a health check. Exit code 0 means healthy. Otherwise its output gives the reason: the first
line that starts with `ERROR: `, as printed by `slurm-ft check` and NHC; the last one with `CRITICAL`, as printed by GCM
and Nagios plugins; or else the last line.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft import env

RETRY_INTERVAL = 1.0
KILL_TIMEOUT = 1.0
ERROR_PREFIX = "ERROR: "
MAX_REASON_CHARS = 300
TIMED_OUT = re.compile(r"the check( of .*)? timed out after ")
"""The reason from `check_host`, or from a part of `slurm-ft check`."""


def check_argv(command: str) -> list[str]:
    return ["/bin/sh", "-c", command]


def check_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns `environ` with this Python's directory added to PATH, so `slurm-ft` is found without `module load`."""
    path = f"{environ.get('PATH', os.defpath)}:{Path(sys.executable).parent}"
    return {**environ, "PATH": path}


async def confirm_timeout(
    reason: str | None, argv: Sequence[str], environ: Mapping[str, str], seconds: float
) -> str | None:
    """Repeats a check for up to `seconds` if its `reason` is a timeout. Returns the final reason, or None on success.

    A busy node or a slow file system is no fault of the node.
    """
    if reason is None or not TIMED_OUT.match(reason):
        return reason
    return await check_host(argv, {**environ, env.SECOND_TRY: "1"}, seconds)


async def check_host(
    argv: Sequence[str], environ: Mapping[str, str], seconds: float, retry: bool = False, grace: float = 0.0
) -> str | None:
    """Runs a health check and returns a one-line failure reason, or None if it passes within `seconds`.

    With `retry`, a failed check is repeated while there is time for another attempt, because the memory of a killed
    process is freed with a delay. The latest reason is returned; a timeout is reported only if no attempt finished. An
    attempt that is still running at the deadline gets `grace` more seconds.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    reason: str | None = f"the check timed out after {seconds + grace:g} s"
    while True:
        started = loop.time()
        with contextlib.suppress(TimeoutError):
            reason = await _run_check(argv, environ, deadline + grace - started)
        if reason is None or not retry:
            return reason
        elapsed = loop.time() - started
        has_time_to_retry = loop.time() + RETRY_INTERVAL + elapsed < deadline
        if not has_time_to_retry:
            return reason
        await asyncio.sleep(RETRY_INTERVAL)


async def _run_check(argv: Sequence[str], environ: Mapping[str, str], timeout: float) -> str | None:
    """Runs the check once. Returns its failure reason, or None if it passed. Raises TimeoutError."""
    try:
        process = await asyncio.create_subprocess_exec(
            *argv,
            env=dict(environ),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
    except OSError as error:
        return f"the check cannot be started: {error.strerror}"
    try:
        async with asyncio.timeout(timeout):
            out, _ = await process.communicate()
    finally:
        # Kill the check's leftover children too, even if this task is cancelled.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with contextlib.suppress(TimeoutError):  # a process stuck on a dead file system cannot be reaped
            async with asyncio.timeout(KILL_TIMEOUT):
                await process.communicate()
    return failure_reason(out.decode("utf-8", errors="replace"), process.returncode or 0)


def failure_reason(text: str, code: int) -> str | None:
    """Extracts the failure reason from a check's output. Returns None for exit code 0."""
    if code == 0:
        return None
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    errors = [line.removeprefix(ERROR_PREFIX).strip() for line in lines if line.startswith(ERROR_PREFIX)]
    if errors:
        more = f" (and {len(errors) - 1} more)" if len(errors) > 1 else ""
        return errors[0][:MAX_REASON_CHARS] + more
    lines = [line for line in lines if "CRITICAL" in line] or lines
    return lines[-1][:MAX_REASON_CHARS] if lines else f"the check exited with code {code}"
