"""Keeps an agent without ranks on a second node (agent/standby.py).

Only agents replace a lost head. A run's only replica may have none on another node, as between two job steps, and all
of them exit before the keepers' last write. If the head's node failed then, the state would not be stored, and Slurm
would keep the job until its time limit.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple

from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.controller.services.standbys import LAUNCH_INTERVAL, MAX_LAUNCHES, Send
from slurm_ft.core.state import RunState
from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Launcher, StandbyRequest, StepHandle
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import secrets
from slurm_ft.util.aio import Spawn
from slurm_ft.wire.protocol import DEPUTY_PREFIX


class _Step(NamedTuple):
    request: StandbyRequest
    handle: StepHandle


class Deputy:
    def __init__(self, paths: RunPaths, launcher: Launcher, send: Send, spawn: Spawn) -> None:
        self._paths = paths
        self._launcher = launcher
        self._send = send
        self._spawn = spawn
        self._step: _Step | None = None
        self._has_reported = False
        self._starts = Counter[str]()

    async def run(
        self, state: Callable[[], RunState], hold_reason: Callable[[], str | None], excluded: Collection[str]
    ) -> None:
        """Launches it on a node that is not `excluded`, and again after it has exited or its node was lost."""
        lost: _Step | None = None
        while state().ended is None:
            if any(replica.attempt for replica in state().replicas):  # the first launch of ranks goes first
                hosts = [host for host in Keepers.usable_hosts(state()) if host not in excluded]
                if self._step is not None and self._step.request.host not in hosts:
                    lost = self._step
                # It stays until it can be replaced, because its node may return after the head's has failed.
                if hosts and self._step is lost:
                    await self.end()
                hosts = [host for host in hosts if self._starts[host] < MAX_LAUNCHES]
                if self._step is None and hosts and not hold_reason():
                    self._launch(hosts[-1])  # a spare, if there is one
            await asyncio.sleep(LAUNCH_INTERVAL)

    def _launch(self, host: str) -> None:
        self._starts[host] += 1
        request = StandbyRequest(self._paths, host, f"{DEPUTY_PREFIX}{secrets.token_hex(3)}")
        with contextlib.suppress(LaunchError):
            self._step = _Step(request, self._launcher.start_deputy(request))
            self._spawn(self._wait_for_exit(self._step))

    async def _wait_for_exit(self, step: _Step) -> None:
        await step.handle.wait()
        if self._step is step:
            self._step = None

    def ready(self, name: bytes, number: str) -> None:
        """An earlier controller's deputy, whose job step is not tracked, stays until ours runs."""
        is_ours = self._step is not None and self._step.request.number == number
        self._has_reported |= is_ours
        self._send(name, {"type": "alive"} if is_ours or not self._has_reported else {"type": "shutdown"})

    def detach(self) -> None:
        if self._step is not None:
            self._step.handle.detach()

    async def end(self) -> None:
        step = self._step
        self._step = None
        if step is not None:
            await step.handle.kill(unreachable=True)
