"""Injects the faults that `slurm-ft inject` requests."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.recorder import FLUSH_TIMEOUT, EventWriter
from slurm_ft.controller.requests import InjectRequest
from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica, RunState
from slurm_ft.faults.kinds import FAULTS
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import procfs
from slurm_ft.wire.protocol import FaultRequest

LIGHTHOUSE = "slurm_ft.controller.lighthouse.server"


def _write_fault(kind: str, seconds: float) -> Callable[[], None]:
    """Returns a hook that makes event log writes fail (`disk-full`) or block (`slow-fs`) for the next `seconds`."""
    deadline = time.monotonic() + seconds

    def hook() -> None:
        remaining = deadline - time.monotonic()
        if remaining > 0 and kind == "disk-full":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        time.sleep(max(0.0, remaining))

    return hook


def kill(pid: int) -> str:
    """Sends SIGKILL. Returns an error message, or ''."""
    try:
        os.kill(pid, signal.SIGKILL)
    except OSError as error:
        return f"process {pid} cannot be killed: {error.strerror}"
    return ""


def kill_lighthouse(run: Path) -> str:
    """Sends SIGKILL to this run's Lighthouse, a child of the head. Returns an error message, or ''."""
    for child in procfs.children(os.getppid()):
        with contextlib.suppress(OSError):
            argv = procfs.argv(child)
            if LIGHTHOUSE in argv and any(str(run) in argument for argument in argv):
                return kill(child)
    return "this run has no Lighthouse"


class Injector:
    """Injects faults into the controller, the Lighthouse, the event log and srun. Forwards rank and node faults to
    agents."""

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        events: EventWriter,
        agents: AgentRegistry,
        state: Callable[[], RunState],
        record: RecordEvent,
    ) -> None:
        self._paths = paths
        self._spec = spec
        self._log = events
        self._agents = agents
        self._state = state
        self._record = record

    def inject(self, request: InjectRequest) -> None:
        fault = FaultRequest(id=request.id, rank=request.rank, kind=request.kind, seconds=request.seconds)
        respond = partial(self._record, Kind.INJECTED, request.replica, **fault)
        replica = request.replica
        replicas = self._state().replicas
        if replica is None:
            if request.kind == "controller":
                respond(error="")  # before this process is killed
                self._log.flush(FLUSH_TIMEOUT)
            respond(error=self._inject_run(request))
        elif not 0 <= replica < len(replicas):
            respond(error=f"there is no replica {replica}")
        elif request.kind == "srun":
            respond(error=self._kill_client(replicas[replica]))
        elif request.kind == "link" and (len(replicas) == 1 or self._state().separate):
            respond(error="this run has no link between replicas; `partition` disconnects a whole node")
        else:
            index = request.rank // replicas[replica].ranks_per_host
            if not self._agents.send_to_host(replica, index, {"type": "inject", **fault}):
                respond(error=f"rank {request.rank} of replica {replica} is not running")

    def _inject_run(self, request: InjectRequest) -> str:
        if request.kind == "controller":
            return kill(os.getpid())
        if request.kind == "lighthouse":
            return kill_lighthouse(self._paths.root)
        if request.kind in ("disk-full", "slow-fs"):
            default = FAULTS[request.kind].lasts or 0.0
            seconds = default if request.seconds is None else request.seconds
            self._log.set_write_hook(_write_fault(request.kind, seconds))
            for replica in self._state().replicas if request.kind == "slow-fs" else ():
                self._agents.send_to_replica(replica, {"type": "stall_logs", "seconds": seconds})
            return ""
        return f"the kind `{request.kind}` is unknown"

    def _kill_client(self, replica: Replica) -> str:
        if not backend_of(self._spec.cluster).uses_slurm:
            return f"a {self._spec.cluster} run has no srun; use `agent`"
        if self._state().job_of(replica):
            return "the replica's srun runs in another job; use `agent`"
        return "the replica's job step is not running" if replica.pid is None else kill(replica.pid)
