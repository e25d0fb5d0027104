"""Starts a zygote for each Python process of the command whose imports the first attempt has traced (train/preload).

The zygotes import while the training runs, on spare nodes too. The agent does not depend on them: a process that finds
no zygote imports its packages itself.

They serve programs behind a launcher, a wrapper or a console script, and scripts that import only inside functions.
They need pinned files and Python 3.10, and are not used with `--image`. A process also imports by itself if anything
differs that the imports depend on, such as a variable, the arguments, the working directory or a container.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Mapping

from slurm_ft import env
from slurm_ft.agent.zygote.behind_wrapper import ROOM, SHOWN_VARIABLES
from slurm_ft.agent.zygote.client import ZygoteClient, ZygoteSpec
from slurm_ft.agent.zygote.preloader import RANK_VARIABLES
from slurm_ft.train.preload import traces
from slurm_ft.train.preload.packages import LATE_VARIABLES, is_read_natively
from slurm_ft.util import secrets
from slurm_ft.util.io_thread import IOThread

log = logging.getLogger(__name__)

ADDRESS_PREFIX = f"slurm-ft-zygote-{secrets.token_hex(8)}"
"""Names the zygotes of this agent. It stays the same when a standby agent takes over a replica."""
MAX_ZYGOTES = 4
"""Enough for a console script, its launcher and the training. Each zygote holds several hundred megabytes."""
SHORTEST_INTERVAL = 1.0
LONGEST_INTERVAL = 60.0
INTERVAL_PER_AGE = 0.05
"""Traces appear early in a run, so an older agent looks for them less often."""


class LearnedZygotes:
    """Watches for traces until `close`. `environment` is that of a zygote on this node."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        self._seen: set[str] = set()  # files
        self._addresses: set[str] = set()
        self._zygotes: list[ZygoteClient] = []
        self._task = asyncio.ensure_future(self._watch())

    def close(self) -> None:
        self._task.cancel()
        for zygote in list(self._zygotes):
            zygote.close()

    async def _watch(self) -> None:
        started = time.monotonic()
        with contextlib.closing(IOThread("traces")) as files:
            while len(self._addresses) < MAX_ZYGOTES:
                with contextlib.suppress(OSError):
                    for trace in await files.do(self._read_new):
                        self._start(trace)
                age = time.monotonic() - started
                await asyncio.sleep(min(max(SHORTEST_INTERVAL, age * INTERVAL_PER_AGE), LONGEST_INTERVAL))

    def _read_new(self) -> list[traces.Trace]:
        folder = traces.zygotes_folder(self._environment[env.PINNED])
        found = []
        for name in sorted(os.listdir(folder)):
            is_new = not name.startswith(".") and name not in self._seen
            if is_new and (trace := traces.read(os.path.join(folder, name))):
                self._seen.add(name)
                found.append(trace)
        return found

    def _start(self, trace: traces.Trace) -> None:
        """The trainings of a sweep have a trace each, but share the zygote of their script."""
        address = trace.address(self._environment)
        if address in self._addresses or len(self._addresses) >= MAX_ZYGOTES:
            return
        self._addresses.add(address)
        if trace.end:
            log.info("restarts of %s will not preload %s", trace.command[-1], trace.end)
        environment = zygote_environment(self._environment, trace)
        spec = ZygoteSpec(trace.command, trace.steps, environment, directory=trace.directory)
        zygote = ZygoteClient(spec, lambda *_: None, lambda *_: None, lambda: self._zygotes.remove(zygote))
        self._zygotes.append(zygote)


def zygote_environment(local: Mapping[str, str], trace: traces.Trace) -> dict[str, str]:
    """Returns this node's variables, with what the wrappers have made of those that the imports depend on."""
    variables: dict[str, str | None] = dict(local)
    for name in {*trace.variables, *filter(is_read_natively, local)}:
        if not (RANK_VARIABLES.fullmatch(name) or LATE_VARIABLES.fullmatch(name)):
            variables[name] = trace.variables.get(name)
    variables[env.TASK] = "" if trace.has_task else None  # the hook then patches a launcher that is imported
    variables[env.ZYGOTE] = trace.address(local)
    variables.update(dict.fromkeys(SHOWN_VARIABLES, ROOM))
    return {name: value for name, value in variables.items() if value is not None}
