"""What an agent does between the ranks of one attempt and those of the next."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.agent.gpu_memory import GpuMemory
from slurm_ft.agent.leftovers import Cleaner
from slurm_ft.run_folder.preserved import current_series
from slurm_ft.util.io_thread import IOThread


@dataclass
class RestartCleanup:
    """Frees what earlier attempts still hold, and protects their checkpoints.

    Attributes:
        run_dir: The run folder.
        replica: The replica's number.
        hosts: The replica's nodes.
        cleaner: Removes leftover processes, shared memory and locks.
        gpu_memory: Waits for the driver.
        files: The thread that may block on the run folder.
        preserve_timeout: Seconds after which ranks start although the checkpoints are still being linked.
    """

    run_dir: Path
    replica: int
    hosts: list[str]
    cleaner: Cleaner
    gpu_memory: GpuMemory
    files: IOThread
    preserve_timeout: float

    async def remove_leftovers(self, attempt: int) -> list[str]:
        """Removes what the attempts before `attempt` have left, and waits for their GPU memory.

        Returns notes for the user about what it has found.
        """
        notes = []
        if swept := await self.cleaner.sweep(attempt):
            notes.append(swept)
        if attempt <= 1:  # no ranks have used the GPUs yet
            return notes
        if warning := await self.gpu_memory.wait():
            notes.append(warning)
        return notes

    async def before_start(self, attempt: int, is_swept: bool) -> None:
        """Prepares the start of an attempt's ranks. `is_swept` says that `remove_leftovers` has already run for it."""
        is_restart = attempt > 1
        lines = []
        if not is_swept:
            notes = await self.remove_leftovers(attempt)
            if notes:
                lines.append("; ".join(notes))
        if is_restart:
            unlocked = await self.cleaner.release_for_other_nodes(attempt, self.hosts)
            if unlocked:
                lines.append(unlocked)
        for line in lines:
            print(f"slurm-ft agent: before attempt {attempt}: {line}", file=sys.stderr)
        if is_restart:
            await self._preserve_checkpoints()

    async def _preserve_checkpoints(self) -> None:
        """Links the program's checkpoints before it can delete them, which even its wrapper script may do."""
        try:
            link = self.files.do(lambda: current_series(self.run_dir, str(self.replica)).link())
            async with asyncio.timeout(self.preserve_timeout):
                await link
        except OSError as error:  # including a timeout
            print(f"slurm-ft agent: cannot preserve the program's checkpoints: {error!r}", file=sys.stderr)
