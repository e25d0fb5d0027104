"""Standby agents, which import the program ahead of time so that a new job step starts at once."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path

from slurm_ft.controller.tasks import Spawn
from slurm_ft.core.decide import is_steady
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica, RunState
from slurm_ft.errors import LaunchError
from slurm_ft.health.slingshot import on_slingshot
from slurm_ft.launch.base import Launcher, StandbyRequest, StepHandle
from slurm_ft.launch.group import StepGroup
from slurm_ft.paths import RunPaths
from slurm_ft.protocol import (
    Assign,
    Command,
)
from slurm_ft.slurm.hostlist import compress

LAUNCH_INTERVAL = 0.5
STANDBYS = 3
"""Times that an agent is started on a host to stand by there, as long as none is of use."""
MAX_STANDBY_HOSTS = 256
"""Unless `--standby all` is given: each standby agent costs an srun process on the head node."""
Send = Callable[[bytes, Command], None]


def _standby_hosts(spec: RunSpec) -> str:
    """Returns the effective `--standby`. A replica of several hosts needs a standby agent on each to use a spare."""
    wanted = spec.replica.standby if spec.replica.zygote else "off"
    if spec.replica.hosts == 1:
        return wanted
    if spec.cluster == "kubernetes":  # a second pod would need GPUs of its own
        return "off"
    if wanted != "spares":
        return wanted
    # On Slingshot, ranks in different steps reach each other only if the job has asked for a VNI.
    return "all" if spec.spares and spec.hosts <= MAX_STANDBY_HOSTS and not on_slingshot(os.environ) else "off"


class Standbys:
    """An agent on each spare, or on all hosts, that has done its imports and becomes that of a replica in a moment."""

    def __init__(self, paths: RunPaths, spec: RunSpec, launcher: Launcher, send: Send, do: Spawn) -> None:
        """`send` sends a message to an agent by its name."""
        self._paths, self._launcher, self._send, self._do = paths, launcher, send, do
        self._where = _standby_hosts(spec)
        self._steps: dict[str, tuple[StandbyRequest, StepHandle]] = {}
        self._ready: dict[str, bytes] = {}
        self._starts = Counter[str]()

    async def run(self, state: Callable[[], RunState], hold: Callable[[], str]) -> None:
        """Have one on each of these hosts. They are started one after the other, while nothing else is to be done and
        nothing is on `hold`."""
        while self._where != "off":
            await asyncio.sleep(LAUNCH_INTERVAL)
            now = state()
            busy = [host for replica in now.replicas for host in replica.hosts] if self._where == "all" else []
            lacking = (h for h in (*now.spares, *busy) if h not in self._steps and self._starts[h] < STANDBYS)
            if (host := next(lacking, None)) and is_steady(now) and not hold():
                self._launch(host)

    def _launch(self, host: str) -> None:
        self._starts[host] += 1
        request = StandbyRequest(self._paths, host, f"{host}-{secrets.token_hex(3)}")
        with contextlib.suppress(LaunchError):
            handle = self._launcher.launch(request)
            self._steps[host] = request, handle
            self._do(self._await(host, handle))

    async def _await(self, host: str, handle: StepHandle) -> None:
        await handle.wait()
        if host in self._steps and self._steps[host][1] is handle:
            del self._steps[host]
            self._ready.pop(host, None)

    def ready(self, name: bytes, host: str, number: str) -> None:
        """The agent of this name stands by. One that an earlier controller has started is sent away: its step is not
        ours to watch."""
        if host in self._steps and self._steps[host][0].number == number:
            self._ready[host] = name
            self._send(name, {"type": "alive"})
        else:
            self._send(name, {"type": "shutdown"})

    def lost(self, name: bytes) -> None:
        """The connection to this agent has broken."""
        self._ready = {host: known for host, known in self._ready.items() if known != name}

    def take(self, replica: Replica, step: int) -> tuple[str, StepHandle] | None:
        """Make an agent that stands by that of this replica's new step; gives the step's name and the step."""
        if not all(host in self._ready for host in replica.hosts):
            return None
        order: Assign = {"type": "take", "replica": replica.id, "step": step, "hosts": compress(replica.hosts)}
        log = self._steps[replica.hosts[0]][0].log
        self._do(asyncio.to_thread(_link, log, self._paths.step_log(replica.id, step)))
        steps = {}
        for host in replica.hosts:
            del self._starts[host]
            request, handle = self._steps.pop(host)
            steps[request.name] = handle
            self._send(self._ready.pop(host), order)
        return combine_steps(steps)

    def detach(self) -> None:
        for _, handle in self._steps.values():
            handle.detach()

    async def end(self) -> None:
        await asyncio.gather(*(handle.kill(unreachable=True) for _, handle in self._steps.values()))


def combine_steps(steps: Mapping[str, StepHandle]) -> tuple[str, StepHandle]:
    if len(steps) == 1:
        return next(iter(steps.items()))
    group = StepGroup(steps)
    return group.name, group


def _link(log: Path, name: Path) -> None:
    """Have the log found under this name too."""
    with contextlib.suppress(OSError):
        name.parent.mkdir(parents=True, exist_ok=True)
        os.link(log, name)
