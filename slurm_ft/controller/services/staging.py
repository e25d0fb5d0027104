"""Stages the run's Python environment on each node's local disk before the first job step (`--stage`).

The environment is packed once (launch/staging/pack.py) and sent with sbcast. A holder process on each node unpacks it,
and deletes it on exit (launch/staging/host.py). Staging is best effort: a node without a copy uses the shared
environment, and a note gives the reason.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Ended, JobAllocation, StepHandle
from slurm_ft.launch.detached import start_detached
from slurm_ft.launch.keeper import LocalKeeper
from slurm_ft.launch.process import WatchedProcess
from slurm_ft.launch.slurm import srun_command
from slurm_ft.launch.slurm.srun import launch_service_step
from slurm_ft.launch.staging.host import LOCAL_HOST
from slurm_ft.launch.staging.mirror import broadcast_path
from slurm_ft.launch.staging.pack import Archive
from slurm_ft.node.rank_command import expand_titan, is_python
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup, secrets
from slurm_ft.util.files import read_log
from slurm_ft.util.own_python import own_python

log = logging.getLogger("slurm_ft.controller")

BUSY = "the Python environment is being copied to the nodes"
NO_COPY = "no copy of the Python environment on"
ARCHIVE_DIRECTORY = ".environments"
"""The directory of packed environments, next to the run folders."""
SLOW_NODE_GRACE = 10.0
"""Slow nodes get twice the time of the fastest node, plus this many seconds."""
POLL_INTERVAL = 0.1
CLEANUP_TIMEOUT = 15.0
"""Seconds for a node to delete its copy."""
RESULT_LINE = re.compile(r"^(\S+): (?:ready|no copy: (.*))\n", re.MULTILINE)
"""Matches only complete lines, because the log is read while it is written."""


@dataclass(frozen=True)
class HoldersRequest:
    """The job step that runs a holder process on each of `hosts`."""

    paths: RunPaths
    hosts: tuple[str, ...]
    copy: str
    archive: Archive
    sent: str
    orphan_timeout: float

    name = "sft-stage"

    @property
    def log(self) -> Path:
        return self.paths.root / "staging.log"

    def agent_argv(self) -> list[str]:
        options = [f"--run-dir={self.paths.root}", f"--copy={self.copy}", f"--sha256={self.archive.sha256}"]
        options += [f"--sent={self.sent}"] if self.sent else []
        options += [f"--orphan-timeout={self.orphan_timeout:g}"]
        return [*own_python(), "-m", "slurm_ft.launch.staging.host", *options, self.archive.path]


class Staging:
    """Stages the environment in the directory `copy` of each node, or does nothing if `copy` is ''.

    `note` records a message for the user. `changed` is called once job steps can be launched.
    """

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        copy: str,
        allocation: JobAllocation | None,
        note: Callable[[str], None],
        changed: Callable[[], None],
    ) -> None:
        self._paths = paths
        self._spec = spec
        self._copy = copy
        self._allocation = allocation
        self._note = note
        self._changed = changed
        self._holders: StepHandle | None = None
        self._exit: asyncio.Future[Ended] | None = None
        self.busy = bool(copy)

    async def run(self, hosts: Sequence[str]) -> None:
        """Returns once staging has succeeded or failed on each node."""
        if not self.busy:
            return
        began = time.monotonic()
        timeout = self._spec.policy.staging_timeout
        try:
            async with asyncio.timeout(timeout):
                archive = await self._pack()
                missing = await self._distribute(archive, tuple(hosts))
        except TimeoutError:
            self._note(f"{NO_COPY} any node: it took longer than {timeout:.0f} s (--timeout staging=DURATION)")
        except (LaunchError, OSError) as error:
            self._note(f"{NO_COPY} any node: {error}")
        else:
            self._note_missing(missing, len(hosts))
            seconds = time.monotonic() - began
            size = archive.size / 1e9
            if len(missing) < len(hosts):
                self._note(f"the Python environment ({size:.1f} GB) is on the nodes' local disks after {seconds:.1f} s")
        finally:
            self.busy = False
            self._changed()

    def _note_missing(self, errors: Mapping[str, str], host_count: int) -> None:
        """Records one note for each distinct error, with the nodes that had it."""
        for why in dict.fromkeys(errors.values()):
            hosts = [host for host, error in errors.items() if error == why]
            where = ", ".join(hosts) if len(hosts) < host_count else "any node"
            self._note(f"{NO_COPY} {where}: {why}")

    async def _pack(self) -> Archive:
        """Packs the environment in a subprocess. Raises LaunchError."""
        if not self._copy.startswith("/"):
            raise LaunchError(f"--stage is `{self._spec.host.stage}`, which has no value on this node")
        environ = {**os.environ, **self._spec.replica.environment}
        directory = self._paths.root.parent / ARCHIVE_DIRECTORY
        argv = [*own_python(), "-m", "slurm_ft.launch.staging.pack", f"--into={directory}"]
        argv += pythons(self._spec.replica.command, environ)
        code, out, stderr = await _run(argv, environ)
        if code:
            raise LaunchError(stderr)
        return Archive(**json.loads(out))

    async def _distribute(self, archive: Archive, hosts: tuple[str, ...]) -> dict[str, str]:
        """Sends and unpacks the archive. Returns the error of each node that failed. Raises LaunchError."""
        request = HoldersRequest(self._paths, hosts, self._copy, archive, "", self._spec.policy.orphan_timeout)
        offset = request.log.stat().st_size if lookup.exists(request.log) else 0
        if self._allocation is None:
            process = start_detached(request.agent_argv(), os.environ, request.log)
            self._holders = LocalKeeper(WatchedProcess(process.pid, process))
            missing = await self._collect_errors(self._holders, (LOCAL_HOST,), request.log, offset)
            return dict.fromkeys(hosts, missing[LOCAL_HOST]) if missing else {}  # all nodes are this machine
        sent = broadcast_path(self._copy, secrets.token_hex(16))
        code, _, stderr = await _run(srun_command.sbcast_argv(self._allocation, archive.path, sent), os.environ)
        if code:
            log.warning("sbcast failed, so nodes read the packed environment from the shared file system: %s", stderr)
        self._holders = launch_service_step(replace(request, sent=sent), self._allocation)
        return await self._collect_errors(self._holders, hosts, request.log, offset)

    async def _collect_errors(
        self, holders: StepHandle, hosts: tuple[str, ...], log: Path, offset: int
    ) -> dict[str, str]:
        """Polls the holders' log from byte `offset`. Returns the error of each node that failed or was too slow."""
        began = time.monotonic()
        deadline = float("inf")
        self._exit = asyncio.ensure_future(holders.wait())
        while True:
            ended = self._exit.done()  # before the read, so that the holders' last lines count
            text = await asyncio.to_thread(read_log, log, offset)
            results = dict(RESULT_LINE.findall(text))
            if len(results) >= len(hosts) or ended or time.monotonic() > deadline:
                silence = f"staging ended early; see {log}" if ended else "the node did not finish unpacking in time"
                return {host: why for host, why in (dict.fromkeys(hosts, silence) | results).items() if why}
            if results and deadline == float("inf"):
                fastest = time.monotonic() - began
                deadline = began + 2 * fastest + SLOW_NODE_GRACE
            await asyncio.sleep(POLL_INTERVAL)

    async def end(self) -> None:
        """Terminates the holders, which delete their copies. If this times out, they finish when the job ends."""
        if self._holders is not None and self._exit is not None:
            await self._holders.terminate()
            await asyncio.wait([self._exit], timeout=CLEANUP_TIMEOUT)
        self.detach()

    def detach(self) -> None:
        """Stops watching the holders, and leaves them running."""
        if self._exit is not None:
            self._exit.cancel()
        if self._holders is not None:
            self._holders.detach()


def pythons(command: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Returns the interpreters that the nodes need: the program's and slurm-ft's."""
    program = expand_titan(command, sys.executable)[0]
    interpreter = shutil.which(program if is_python(program) else "python", path=environ.get("PATH"))
    return list(dict.fromkeys([*([interpreter] if interpreter else []), sys.executable]))


async def _run(argv: Sequence[str], environ: Mapping[str, str]) -> tuple[int, str, str]:
    """Runs a command, and returns its exit code, stdout and last line of stderr. Terminates it if cancelled."""
    process = await asyncio.create_subprocess_exec(
        *argv, env=dict(environ), stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.terminate()
    lines = err.decode(errors="replace").strip().splitlines()
    return (
        process.returncode or 0,
        out.decode(),
        lines[-1] if lines else f"{argv[0]} exited with code {process.returncode}",
    )
