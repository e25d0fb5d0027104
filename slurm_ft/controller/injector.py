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

from slurm_ft.controller.agents import Peers
from slurm_ft.controller.event_writer import FLUSH_TIMEOUT, EventWriter
from slurm_ft.controller.requests import InjectRequest
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica, RunState
from slurm_ft.faults.kinds import FAULTS
from slurm_ft.paths import RunPaths
from slurm_ft.protocol import FaultRequest

LIGHTHOUSE = b"slurm_ft.controller.lighthouse"


def obstacle(kind: str, seconds: float) -> Callable[[], None]:
    """What meets a write of events for so many seconds from now: an error (`disk-full`), or a wait (`slow-fs`)."""
    until = time.monotonic() + seconds

    def hinder() -> None:
        left = until - time.monotonic()
        if left > 0 and kind == "disk-full":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        time.sleep(max(0.0, left))

    return hinder


def kill(pid: int) -> str:
    """SIGKILL; gives what stands against it, or ''."""
    try:
        os.kill(pid, signal.SIGKILL)
    except OSError as error:
        return f"process {pid} cannot be killed: {error.strerror}"
    return ""


def kill_lighthouse(run: Path) -> str:
    """SIGKILL to the Lighthouse that our head keeps; gives what stands against it, or ''."""
    for task in Path(f"/proc/{os.getppid()}/task").glob("*/children"):
        for child in task.read_text().split():
            with contextlib.suppress(OSError):
                words = Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")
                if LIGHTHOUSE in words and any(os.fsencode(run) in word for word in words):
                    return kill(int(child))
    return "this run has no Lighthouse"


class Injector:
    """Carries out the faults of the controller itself, the Lighthouse, the event log and srun clients, and hands those
    of ranks and hosts to their agent. `state` gives the run's state; `take` records an event."""

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        events: EventWriter,
        peers: Peers,
        state: Callable[[], RunState],
        take: Callable[..., object],
    ) -> None:
        self._paths, self._spec, self._log, self._peers = paths, spec, events, peers
        self._state, self._take = state, take

    def inject(self, request: InjectRequest) -> None:
        order = FaultRequest(id=request.id, rank=request.rank, kind=request.kind, seconds=request.seconds)
        answer = partial(self._take, Kind.INJECTED, request.replica, **order)
        replica, replicas = request.replica, self._state().replicas
        if replica is None:
            if request.kind == "controller":
                answer(error="")  # afterwards nobody would
                self._log.flush(FLUSH_TIMEOUT)
            answer(error=self._inject_run(request))
        elif not 0 <= replica < len(replicas):
            answer(error=f"there is no replica {replica}")
        elif request.kind == "srun":
            answer(error=self._kill_client(replicas[replica]))
        else:
            index = request.rank // self._spec.replica.ranks_per_host
            if not self._peers.send_to_host(replica, index, {"type": "inject", **order}):
                answer(error=f"rank {request.rank} of replica {replica} is not running")

    def _inject_run(self, request: InjectRequest) -> str:
        if request.kind == "controller":
            return kill(os.getpid())
        if request.kind == "lighthouse":
            return kill_lighthouse(self._paths.root)
        if request.kind in ("disk-full", "slow-fs"):
            lasts = FAULTS[request.kind].lasts or 0.0
            self._log.set_write_hook(obstacle(request.kind, lasts if request.seconds is None else request.seconds))
            return ""
        return f"the kind `{request.kind}` is unknown"

    def _kill_client(self, replica: Replica) -> str:
        if self._spec.cluster != "slurm":
            return f"a {self._spec.cluster} run has no srun; use `agent`"
        return "its step is not running" if replica.pid is None else kill(replica.pid)
