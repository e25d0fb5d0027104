"""Answers the ranks' requests for a keeper (train/runtime/keeper_request.py)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError
from slurm_ft.keeper.address import socket_path
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.launch.base import KeeperStepRequest
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.keeper import start_local_keeper
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.runtime.keeper_request import START_TIMEOUT

POLL_INTERVAL = 0.05
RESTART_TIMEOUT = 5.0
"""Seconds that later requests wait, so that a keeper that is gone for good does not hold up every restart."""


class KeeperRequests:
    """Has this node's keeper started when a rank first asks for it.

    Once `wanted` is set, every heartbeat asks for keepers, so the request outlasts a controller restart.
    """

    def __init__(self, paths: RunPaths, spec: RunSpec, host: str, send_heartbeat: Callable[[], None]) -> None:
        self._paths = paths
        self._spec = spec
        self._host = host
        self._send_heartbeat = send_heartbeat
        self._start_deadline = 0.0
        self._has_handover = False
        self.wanted = False
        self.allowed = True
        """False in an attempt that must not resume from the keeper."""

    def note_handover(self) -> None:
        """Sends a heartbeat that reports a new checkpoint in the keeper.

        A lost heartbeat is harmless: the controller also queries the keepers at the next failure or stop.
        """
        self._has_handover = True
        self._send_heartbeat()

    def take_handover(self) -> bool:
        """Returns whether the keeper has received a checkpoint since the last call."""
        has_handover = self._has_handover
        self._has_handover = False
        return has_handover

    async def get(self, lasting: bool = False) -> str | None:
        """Starts this node's keeper if necessary, and returns its socket path. Returns None if there will be none.

        With `lasting`, a keeper that would end with this agent's job step does not count.
        """
        if not self.allowed or not self._spec.replica.on_demand_copies:
            return None
        if lasting and not backend_of(self._spec.cluster).can_overlap_steps:
            return None
        if not self.wanted:
            self.wanted = True
            self._start_deadline = time.monotonic() + START_TIMEOUT
            self._start()
        path = socket_path(self._paths.root, self._host)
        deadline = max(self._start_deadline, time.monotonic() + RESTART_TIMEOUT)
        while time.monotonic() < deadline:
            if await _is_listening(path):
                return str(path)
            await asyncio.sleep(POLL_INTERVAL)
        return None

    def _start(self) -> None:
        if backend_of(self._spec.cluster).can_overlap_steps:
            self._send_heartbeat()  # the controller starts the keepers in their own job step
            return
        try:
            start_local_keeper(KeeperStepRequest(self._paths, (self._host,), 1, self._spec.policy.orphan_timeout))
        except LaunchError:
            self._start_deadline = 0.0


async def _is_listening(path: Path) -> bool:
    """Returns whether a keeper accepts connections at this socket."""
    try:
        with await asyncio.to_thread(KeeperClient.connect, path, 0.0):
            return True
    except OSError:
        return False
