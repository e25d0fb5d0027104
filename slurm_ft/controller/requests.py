"""What people ask of a running run, as files in its folder: an inject request, a save, or a stop.

Files work from any host that shares the folder, with no address to find and no key to hold; whoever may
write there may ask. The answer to a request is an event that bears its id.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from slurm_ft.controller.agents import Peers
from slurm_ft.controller.event_writer import SETTLE_WITHIN, EventWriter
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica, RunState
from slurm_ft.errors import RunFolderError, UsageError
from slurm_ft.faults.kinds import FAULTS, Target, parse_fault
from slurm_ft.files import read_json
from slurm_ft.paths import RunPaths
from slurm_ft.storage import is_transient


@dataclass(frozen=True)
class Inject:
    """Hurt a rank, a host or the run on purpose, with a kind of slurm_ft.faults. A fault of the run has no replica."""

    id: str
    replica: int | None
    rank: int
    kind: str
    seconds: float | None = None


def asked_for(path: Path) -> bool:
    """Is there a stop or save file? It is taken away: one file, one save, and a stopped run can be started again."""
    with contextlib.suppress(OSError):
        path.unlink()
        return True
    return False


def taken(paths: RunPaths, complain: Callable[[str], None]) -> Iterator[Inject]:
    """The requests that wait, each taken once. `complain` is told of one that cannot be understood."""
    with contextlib.suppress(OSError):
        for path in sorted(paths.control.glob("*.json")):
            try:
                request = _understood(read_json(path))
            except (RunFolderError, UsageError, KeyError, TypeError, ValueError) as error:
                if is_transient(error):
                    continue
                complain(f"the request {path.name} was not understood: {error}")
                path.unlink(missing_ok=True)
                continue
            path.unlink(missing_ok=True)
            yield request


def _understood(value: dict[str, object]) -> Inject:
    kind, replica, rank, seconds = value["kind"], value.get("replica"), value.get("rank", 0), value.get("seconds")
    fault, _ = parse_fault(str(kind))
    if fault.target is Target.RUN:
        replica = None
    elif not isinstance(replica, int):
        raise ValueError(f"the replica is {replica!r}")
    if not isinstance(rank, int) or not isinstance(seconds, float | int | None):
        raise ValueError(f"the rank is {rank!r} and the seconds {seconds!r}")
    return Inject(str(value["id"]), replica, rank, str(kind), seconds)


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

    def inject(self, request: Inject) -> None:
        order = asdict(request)
        del order["replica"]
        answer = partial(self._take, Kind.INJECTED, request.replica, **order)
        replica, replicas = request.replica, self._state().replicas
        if replica is None:
            if request.kind == "controller":
                answer(error="")  # afterwards nobody would
                self._log.settle(SETTLE_WITHIN)
            answer(error=self._inject_run(request))
        elif not 0 <= replica < len(replicas):
            answer(error=f"there is no replica {replica}")
        elif request.kind == "srun":
            answer(error=self._kill_client(replicas[replica]))
        else:
            index = request.rank // self._spec.replica.ranks_per_host
            if not self._peers.tell_host(replica, index, {"type": "inject", **order}):
                answer(error=f"rank {request.rank} of replica {replica} is not running")

    def _inject_run(self, request: Inject) -> str:
        if request.kind == "controller":
            return kill(os.getpid())
        if request.kind == "lighthouse":
            return kill_lighthouse(self._paths.root)
        if request.kind in ("disk-full", "slow-fs"):
            lasts = FAULTS[request.kind].lasts or 0.0
            self._log.hinder(obstacle(request.kind, lasts if request.seconds is None else request.seconds))
            return ""
        return f"the kind `{request.kind}` is unknown"

    def _kill_client(self, replica: Replica) -> str:
        if self._spec.cluster != "slurm":
            return f"a {self._spec.cluster} run has no srun; use `agent`"
        return "its step is not running" if replica.pid is None else kill(replica.pid)
