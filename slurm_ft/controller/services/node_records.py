"""Keeps the process running that writes the job's node records."""

from __future__ import annotations

import asyncio
import contextlib
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable

from slurm_ft import optional
from slurm_ft.core.spec import HostSpec
from slurm_ft.launch.base import JobAllocation
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.own_python import own_python

WRITER = "slurm_ft.node_records.writer"
RETRY_INTERVAL = 300.0
FINAL_WRITE_TIMEOUT = 1.0


class NodeRecords:
    """Runs the writer, if the site collects records and the user has not opted out."""

    def __init__(
        self,
        paths: RunPaths,
        host: HostSpec,
        session: str,
        allocation: JobAllocation | None,
        note: Callable[[str], None],
    ) -> None:
        self._paths = paths
        self._directory = host.node_records if host.share_records else ""
        self._session = session
        self._allocation = allocation
        self._note = note
        self._process: Process | None = None

    async def run(self) -> None:
        """Restarts the writer until cancelled. Only its first failure is reported."""
        if not self._directory or self._allocation is None:
            return
        problem = await self._run_writer(self._allocation.gpus_per_host)
        self._note(f"the record of this job's nodes is not written, which does not affect the training: {problem}")
        while True:
            await asyncio.sleep(RETRY_INTERVAL)
            await self._run_writer(self._allocation.gpus_per_host)

    async def _run_writer(self, gpus: int) -> str:
        """Returns why the writer has exited."""
        if not optional.SITE_TOOLS.is_present():
            return optional.SITE_TOOLS.describe_absence()
        argv = [*own_python(), "-m", WRITER, str(self._paths.root), self._session, self._directory, str(gpus)]
        try:
            process = await asyncio.create_subprocess_exec(*argv, stdin=PIPE, stdout=DEVNULL, stderr=PIPE)
        except OSError as error:
            return str(error)
        self._process = process
        assert process.stdin is not None and process.stderr is not None
        errors = await process.stderr.read()
        process.stdin.close()
        code = await process.wait()
        return errors.decode(errors="replace").strip().rpartition("\n")[2] or f"its writer ended with code {code}"

    async def end(self) -> None:
        """Lets the writer catch up with the closed event log. A hung file system costs FINAL_WRITE_TIMEOUT at most."""
        process = self._process
        if process is None or process.stdin is None or process.returncode is not None:
            return
        process.stdin.close()
        try:
            async with asyncio.timeout(FINAL_WRITE_TIMEOUT):
                await process.wait()
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
