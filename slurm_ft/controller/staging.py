"""Has the run's Python environment copied to each host's own disk, before the first step is launched (`--stage`).

It is packed once (staging/pack.py), sent by sbcast, and unpacked by a process on each host that stays as long as the
copy is wanted (staging/host.py). Nothing depends on it: a host without a copy starts from the shared environment, and a
note says why.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import re
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError
from slurm_ft.launch import srun
from slurm_ft.launch.base import Allocation, Ended, StepHandle
from slurm_ft.launch.keeper import LocalKeeper, launch_service_step
from slurm_ft.launch.process import WatchedProcess, start_detached
from slurm_ft.paths import RunPaths
from slurm_ft.rank_command import expand_titan, is_python
from slurm_ft.staging.host import LOCAL_HOST
from slurm_ft.staging.layout import broadcast_path
from slurm_ft.staging.pack import Archive

log = logging.getLogger("slurm_ft.controller")

BUSY = "its Python environment is being copied to the hosts"
NO_COPY = "no copy of the Python environment on"
ARCHIVE_DIRECTORY = ".environments"
"""The folder of packed environments, beside the run folders."""
WITHIN = 900.0
"""Seconds for all of it. What takes longer costs more than it saves."""
LATE = 10.0
"""A host is waited for twice as long as the first one took, and so many seconds more."""
LOOK_INTERVAL = 0.1
END_WITHIN = 15.0
"""Seconds in which a host can take its copy away."""
WORD = re.compile(r"^(\S+): (?:ready|no copy: (.*))$", re.MULTILINE)


@dataclass(frozen=True)
class HoldersRequest:
    """What to start: a holder of the copy on each of `hosts`."""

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
        return [sys.executable, "-m", "slurm_ft.staging.host", *options, self.archive.path]


class Staging:
    """The copies of one run, in the folder `copy` of each host; '' is a run without any. `note` records a sentence,
    `changed` hears that steps can be launched."""

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        copy: str,
        allocation: Allocation | None,
        note: Callable[[str], None],
        changed: Callable[[], None],
    ) -> None:
        self._paths, self._spec, self._copy, self._allocation = paths, spec, copy, allocation
        self._note, self._changed = note, changed
        self._holders: StepHandle | None = None
        self._over: asyncio.Future[Ended] | None = None
        self.busy = bool(copy)

    async def run(self, hosts: Sequence[str]) -> None:
        """Returns when each of these hosts has its copy, or will have none."""
        if not self.busy:
            return
        began = time.monotonic()
        try:
            async with asyncio.timeout(WITHIN):
                archive = await self._pack()
                missing = await self._hand_out(archive, tuple(hosts))
        except TimeoutError:
            self._note(f"{NO_COPY} any host: it took longer than {WITHIN:.0f} s")
        except (LaunchError, OSError) as error:
            self._note(f"{NO_COPY} any host: {error}")
        else:
            for why in dict.fromkeys(missing.values()):
                without = [host for host, reason in missing.items() if reason == why]
                self._note(f"{NO_COPY} {', '.join(without) if len(without) < len(hosts) else 'any host'}: {why}")
            seconds, size = time.monotonic() - began, archive.size / 1e9
            if len(missing) < len(hosts):
                self._note(f"the Python environment ({size:.1f} GB) is on the hosts' own disks after {seconds:.1f} s")
        finally:
            self.busy = False
            self._changed()

    async def _pack(self) -> Archive:
        """Raises LaunchError."""
        if not self._copy.startswith("/"):
            raise LaunchError(f"--stage is `{self._spec.host.stage}`, which has no value on this host")
        surroundings = {**os.environ, **self._spec.replica.environment}
        place = self._paths.root.parent / ARCHIVE_DIRECTORY
        argv = [sys.executable, "-m", "slurm_ft.staging.pack", f"--into={place}"]
        argv += pythons(self._spec.replica.command, surroundings)
        code, out, words = await _run(argv, surroundings)
        if code:
            raise LaunchError(words)
        return Archive(**json.loads(out))

    async def _hand_out(self, archive: Archive, hosts: tuple[str, ...]) -> dict[str, str]:
        """Send it and have it unpacked; gives the hosts without a copy, with the reason. Raises LaunchError."""
        request = HoldersRequest(self._paths, hosts, self._copy, archive, "", self._spec.policy.orphan_timeout)
        before = request.log.stat().st_size if request.log.exists() else 0
        if self._allocation is None:
            process = start_detached(request.agent_argv(), os.environ, request.log)
            self._holders = LocalKeeper(WatchedProcess(process.pid, process))
            missing = await self._answers(self._holders, (LOCAL_HOST,), request.log, before)
            return dict.fromkeys(hosts, missing[LOCAL_HOST]) if missing else {}  # all hosts are this machine
        sent = broadcast_path(self._copy, secrets.token_hex(16))
        code, _, words = await _run(srun.sbcast_argv(self._allocation, archive.path, sent), os.environ)
        if code:
            log.warning("hosts read the packed Python environment from the shared file system: %s", words)
        cpus = self._allocation.cpus_per_host
        (self._holders,) = launch_service_step(replace(request, sent=sent), self._allocation, cpus)
        return await self._answers(self._holders, hosts, request.log, before)

    async def _answers(self, holders: StepHandle, hosts: tuple[str, ...], log: Path, before: int) -> dict[str, str]:
        """What the hosts have said since this byte of the log. One that takes much longer than the first is not waited
        for."""
        began, until = time.monotonic(), float("inf")
        self._over = asyncio.ensure_future(holders.wait())
        while True:
            ended = self._over.done()
            text = await asyncio.to_thread(_read_from, log, before)
            said = dict(WORD.findall(text))
            if len(said) >= len(hosts) or ended or time.monotonic() > until:
                silent = dict.fromkeys(hosts, "nothing was heard of its copy in time")
                return {host: why for host, why in (silent | said).items() if why}
            if said and until == float("inf"):
                until = time.monotonic() + LATE + time.monotonic() - began
            await asyncio.sleep(LOOK_INTERVAL)

    async def end(self) -> None:
        """Have the copies taken away. Those who hold them do it at the end of the job, where this has no time."""
        if self._holders is not None and self._over is not None:
            await self._holders.terminate()
            await asyncio.wait([self._over], timeout=END_WITHIN)
        self.detach()

    def detach(self) -> None:
        """Another head looks after the run now, or nobody need."""
        if self._over is not None:
            self._over.cancel()
        if self._holders is not None:
            self._holders.detach()


def pythons(command: Sequence[str], surroundings: Mapping[str, str]) -> list[str]:
    """The Pythons that the hosts start: the program's and our own."""
    program = expand_titan(command, sys.executable)[0]
    found = shutil.which(program if is_python(program) else "python", path=surroundings.get("PATH"))
    return list(dict.fromkeys([*([found] if found else []), sys.executable]))


async def _run(argv: Sequence[str], environ: Mapping[str, str]) -> tuple[int, str, str]:
    """The exit code, the output, and the last line of the errors. A command that is not awaited any more is ended."""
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
    return process.returncode or 0, out.decode(), lines[-1] if lines else f"{argv[0]} exited with {process.returncode}"


def _read_from(path: Path, start: int) -> str:
    with contextlib.suppress(OSError), open(path, "rb") as log:
        log.seek(start)
        return log.read().decode(errors="replace")
    return ""
