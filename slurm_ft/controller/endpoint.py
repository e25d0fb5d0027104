"""Keeps the controller's endpoint in the run folder, where agents look it up.

A controller that was suspended while it started overwrites the file before it notices that it has been deposed.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from pathlib import Path

from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.lease import LeaseHolder
from slurm_ft.util.io_thread import IOThread

CHECK_INTERVAL = 1.0


async def keep_published(path: Path, endpoint: str, files: IOThread, lease: LeaseHolder) -> None:
    """Restores the file whenever it names another endpoint, until cancelled."""
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        with contextlib.suppress(OSError):
            if await files.do(partial(linked_files.read, path)) != endpoint and lease.may_act():
                await files.do(partial(linked_files.write, path, endpoint))
