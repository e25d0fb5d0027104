"""Starts, restarts and stops the keepers of a run."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Any

from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RunState
from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import KeeperStepRequest, Launcher, StepHandle
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder.paths import RunPaths

MAX_STARTS = 4
RESTART_DELAY = 1.0
TERMINATE_TIMEOUT = 5.0
"""Seconds between the request to exit and SIGKILL."""


class _Phase(Enum):
    """The life cycle of a run's keepers. It only moves forward."""

    ON_DEMAND = auto()  # none runs until a rank asks for one
    RUNNING = auto()  # one that exits is restarted
    ENDING = auto()  # none is launched any more


class Keepers:
    """Runs the keepers, with at most MAX_STARTS launches. A keeper's failure is recorded, and never stops the
    training."""

    def __init__(self, paths: RunPaths, spec: RunSpec, launcher: Launcher, record: RecordEvent) -> None:
        self._paths = paths
        self._spec = spec
        self._record = record
        is_configured = spec.replica.keeper != "off"
        self._phase = _Phase.RUNNING if is_configured else _Phase.ON_DEMAND
        self.copies = spec.replica.copies if is_configured else min(spec.replica.on_demand_copies, spec.hosts)
        if not backend_of(spec.cluster).can_overlap_steps:  # the agents start the keepers, which make no copies
            self.copies = 1
        if spec.policy.is_shared:  # joined jobs have none
            self.copies = 0
        self._launcher = launcher
        self._running: dict[int, Mapping[str, Any]] = {}  # an earlier controller's KEEPER events, by PID
        self._handles: list[StepHandle] = []
        self._watching: set[asyncio.Task[None]] = set()
        self._starts = 0  # launches in this session, by any controller
        self.has_exited = False
        """Whether a keeper has exited before its time."""

    @property
    def are_running(self) -> bool:
        return self._phase is _Phase.RUNNING

    def replay(self, events: Iterable[Event]) -> None:
        """Restores the list of keepers that an earlier controller of this session launched."""
        for event in events:
            if event.kind is Kind.KEEPER:
                self._starts = max(self._starts, int(event.data.get("start", 0)))
                if event.data["what"] == "started":
                    self._running[event.data["pid"]] = event.data
                else:
                    self._running.pop(event.data.get("pid", 0), None)

    def start(self, hosts: Iterable[str]) -> None:
        """Adopts the running keepers or, if there are none, launches one on each node."""
        if not self._starts:  # an earlier job's keepers no longer exist, and nobody must try to reach them
            for directory in (self._paths.keepers, self._paths.copies):
                shutil.rmtree(directory, ignore_errors=True)
        if self._phase is _Phase.ON_DEMAND and self._starts:  # a rank has asked an earlier controller
            self._phase = _Phase.RUNNING
        if self._phase is not _Phase.RUNNING:
            return
        for pid, data in self._running.items():
            request = self._request(data["hosts"], int(data["start"]))
            self._watch(self._launcher.adopt_keepers(request, pid), data["hosts"])
        if not self._running:
            self._launch(list(hosts))

    def start_on_demand(self, state: RunState) -> None:
        """Starts the keepers for a rank that has asked for them. Skips lost nodes, which would fail the job step."""
        if self._phase is not _Phase.ON_DEMAND or not self.copies:
            return
        self._phase = _Phase.RUNNING
        self._launch(self.usable_hosts(state))

    @staticmethod
    def usable_hosts(state: RunState) -> list[str]:
        hosts = [
            host
            for replica in state.replicas
            for host in replica.hosts
            if host not in replica.suspects and host not in replica.unreachable
        ]
        return [host for host in (*hosts, *state.spares) if host not in state.removed and host not in state.host_jobs]

    def _request(self, hosts: list[str], start: int) -> KeeperStepRequest:
        return KeeperStepRequest(self._paths, tuple(hosts), start, self._spec.policy.orphan_timeout, self.copies)

    def _launch(self, hosts: list[str]) -> None:
        self._starts += 1
        for group in self._launcher.keeper_steps(hosts):
            try:
                handle = self._launcher.start_keepers(self._request(group, self._starts))
            except LaunchError as error:
                self._record(Kind.KEEPER, what="failed", hosts=group, why=error.message)
                continue
            self._record(Kind.KEEPER, what="started", hosts=group, pid=handle.pid, start=self._starts)
            self._watch(handle, group)

    def _watch(self, handle: StepHandle, hosts: list[str]) -> None:
        self._handles.append(handle)
        task = asyncio.ensure_future(self._restart_on_exit(handle, hosts))
        self._watching.add(task)
        task.add_done_callback(self._watching.discard)

    async def _restart_on_exit(self, handle: StepHandle, hosts: list[str]) -> None:
        ended = await handle.wait()
        self._handles.remove(handle)
        if self._phase is _Phase.ENDING:
            return
        self.has_exited = True
        self._record(Kind.KEEPER, what="ended", hosts=hosts, pid=handle.pid, why=ended.what)
        if self._starts < MAX_STARTS:
            await asyncio.sleep(RESTART_DELAY)
            if self._phase is _Phase.RUNNING:
                self._launch(hosts)

    def detach(self) -> None:
        """Leaves the keepers running for another controller."""
        self._phase = _Phase.ENDING
        for task in list(self._watching):
            task.cancel()
        for handle in self._handles:
            handle.detach()

    async def end(self) -> None:
        """Terminates all keepers, and waits a limited time for them to exit."""
        self._phase = _Phase.ENDING
        for stop in ("terminate", "kill"):
            for handle in list(self._handles):
                with contextlib.suppress(Exception):
                    await getattr(handle, stop)()
            if self._watching:
                await asyncio.wait(self._watching, timeout=TERMINATE_TIMEOUT)
        for task in list(self._watching):
            task.cancel()
