"""Starts processes that outlive their parent. Imports no asyncio, which would slow down `slurm-ft status`."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.util import procfs
from slurm_ft.util.processes import open_log


def start_detached(argv: Sequence[str], environ: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
    """Starts a process with setsid, so that it outlives the caller. Raises OSError."""
    with open_log(log) as out:
        return subprocess.Popen(
            argv, env=environ, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True
        )


def detach_srun(pid: int) -> None:
    """Kills an srun client without ending its job step.

    srun forks a watchdog that cancels the job step when srun dies, so the watchdog is killed first.
    """
    with contextlib.suppress(OSError):
        for watchdog in procfs.main_thread_children(pid):
            os.kill(watchdog, signal.SIGKILL)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
