"""How a step is started: by `srun` in an allocation (srun.py), or as processes of this machine (local.py). Here is what
both share: the allocation, what to start, how a process is watched, and how a host is checked.

`Session` is `session.json`, written once by a session's first head for heads on other hosts. The first one finds the
job in its surroundings (the batch step); one that takes over runs in a step of its own, and must not depend on what
Slurm says there.

A health check is any command: 0 says fit, anything else unfit, and what it printed says why (`ERROR: ...` first, as
`slurm-ft check` does).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

RETRY_INTERVAL = 1.0
KILL_TIMEOUT = 1.0
ERROR_PREFIX = "ERROR: "
MAX_REASON_CHARS = 300


def check_argv(command: str) -> list[str]:
    return ["/bin/sh", "-c", command]


def check_environment(surroundings: Mapping[str, str]) -> dict[str, str]:
    """The check's environment: its `slurm-ft` is found although no module was loaded here."""
    path = f"{surroundings.get('PATH', os.defpath)}:{Path(sys.executable).parent}"
    return {**surroundings, "PATH": path}


async def check_host(
    argv: Sequence[str], environ: Mapping[str, str], seconds: float, again: bool = False, patience: float = 0.0
) -> str:
    """What is wrong, in one line, or '' when the check passes within `seconds`. With `again` it is asked until then, as
    long as there is time for another try like the last one: the memory of a program that was killed is freed a moment
    later. What it said last counts, and that it hung only when it has said nothing yet. One that has not answered by
    then has `patience` more seconds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    said = f"the check did not answer within {seconds + patience:g} s"
    while True:
        began = loop.time()
        found = await _run_check(argv, environ, deadline + patience - began)
        took = loop.time() - began
        said = said if found is None else found
        if not said or not again or loop.time() + RETRY_INTERVAL + took >= deadline:
            return said
        await asyncio.sleep(RETRY_INTERVAL)


async def _run_check(argv: Sequence[str], environ: Mapping[str, str], left: float) -> str | None:
    """What one try says is wrong, or ''; None when it does not answer in the time that is left."""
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
        out, _ = await asyncio.wait_for(process.communicate(), left)
    except TimeoutError:
        return None
    finally:
        # Also what the check has left behind, and also when we are cancelled.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with contextlib.suppress(TimeoutError):  # what hangs in a dead file system is left to the kernel
            await asyncio.wait_for(process.communicate(), KILL_TIMEOUT)
    return failure_reason(out.decode("utf-8", errors="replace"), process.returncode or 0)


def failure_reason(text: str, code: int) -> str:
    """The reason in a check's output, '' for code 0. Pure."""
    if code == 0:
        return ""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    marked = [line.removeprefix(ERROR_PREFIX) for line in lines if line.startswith(ERROR_PREFIX)]
    if marked:
        more = f" (and {len(marked) - 1} more)" if len(marked) > 1 else ""
        return marked[0][:MAX_REASON_CHARS] + more
    return lines[-1][:MAX_REASON_CHARS] if lines else f"the check exited with code {code}"
