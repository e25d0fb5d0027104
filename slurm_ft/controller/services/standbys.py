"""Standby agents, which import the program ahead of time so that a new job step starts at once.

With standby agents, a multi-node replica restarts as one job step per node, as soon as its surviving agents have
exited. If any standby agent is not ready, the replica gets a single new job step, which imports everything again.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from slurm_ft.core.decide import is_steady
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica, RunState
from slurm_ft.errors import LaunchError
from slurm_ft.health.slingshot import on_slingshot
from slurm_ft.launch.base import Launcher, StandbyRequest, StepHandle
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.group import StepGroup
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.hostlist import compress
from slurm_ft.util import secrets
from slurm_ft.util.aio import Spawn
from slurm_ft.wire.protocol import Assign, Command

LAUNCH_INTERVAL = 0.5
MAX_LAUNCHES = 3
"""How often a standby agent is launched on one node. The count resets when one is used."""
MAX_STANDBY_HOSTS = 256
"""Larger runs get standby agents on all nodes only with `--standby all`: each costs an srun process on the head
node."""
Send = Callable[[bytes, Command], None]


class _Standby(NamedTuple):
    request: StandbyRequest
    handle: StepHandle


def _standby_hosts(spec: RunSpec) -> str:
    """Returns the effective `--standby`. A multi-node replica needs a standby agent on every node to benefit from
    any."""
    wanted = spec.replica.standby if spec.replica.zygote else "off"
    if spec.replica.hosts == 1:
        return wanted
    if not backend_of(spec.cluster).can_overlap_steps:
        return "off"
    if wanted != "spares":
        return wanted
    # On Slingshot, ranks in different job steps reach each other only if the job has asked for a VNI.
    return "all" if spec.spares and spec.hosts <= MAX_STANDBY_HOSTS and not on_slingshot(os.environ) else "off"


class Standbys:
    """Keeps a standby agent on each spare node, or on all nodes."""

    def __init__(self, paths: RunPaths, spec: RunSpec, launcher: Launcher, send: Send, spawn: Spawn) -> None:
        """`send` sends a command to the agent with the given connection name."""
        self._paths = paths
        self._launcher = launcher
        self._send = send
        self._spawn = spawn
        self._mode = _standby_hosts(spec)
        self._steps: dict[str, _Standby] = {}  # by node; a standby leaves when it exits or is taken
        self._ready: dict[str, bytes] = {}  # the connection of each one that has finished its imports
        self._starts = Counter[str]()

    async def run(self, state: Callable[[], RunState], hold_reason: Callable[[], str | None]) -> None:
        """Launches missing standby agents one at a time, while the run is steady and launches are not on hold."""
        while self._mode != "off":
            await asyncio.sleep(LAUNCH_INTERVAL)
            current = state()
            host = self._next_host(current)
            if host and is_steady(current) and not hold_reason():
                self._launch(host)

    def _next_host(self, state: RunState) -> str:
        """Returns a node that lacks its standby agent, spares first; or ''."""
        hosts = list(state.spares)
        if self._mode == "all":
            hosts += [host for replica in state.replicas for host in replica.hosts]
        hosts = [host for host in hosts if host not in state.host_jobs]
        return next((host for host in hosts if host not in self._steps and self._starts[host] < MAX_LAUNCHES), "")

    def _launch(self, host: str) -> None:
        self._starts[host] += 1
        request = StandbyRequest(self._paths, host, f"{host}-{secrets.token_hex(3)}")
        with contextlib.suppress(LaunchError):
            handle = self._launcher.launch(request)
            self._steps[host] = _Standby(request, handle)
            self._spawn(self._wait_for_exit(host, handle))

    async def _wait_for_exit(self, host: str, handle: StepHandle) -> None:
        await handle.wait()
        if host in self._steps and self._steps[host].handle is handle:
            del self._steps[host]
            self._ready.pop(host, None)

    def ready(self, name: bytes, host: str, number: str) -> None:
        """Handles a standby agent's heartbeat. Shuts down one from an earlier controller, whose job step is not
        tracked."""
        if host in self._steps and self._steps[host].request.number == number:
            self._ready[host] = name
            self._send(name, {"type": "alive"})
        else:
            self._send(name, {"type": "shutdown"})

    def lost(self, name: bytes) -> None:
        """Marks a disconnected standby agent as not ready."""
        self._ready = {host: connection for host, connection in self._ready.items() if connection != name}

    def _is_ready(self, host: str) -> bool:
        return host in self._ready and self._launcher.is_usable(self._steps[host].request)

    def take(self, replica: Replica, step: int) -> tuple[str, StepHandle] | None:
        """Turns standby agents into the replica's new job step. Returns its name and handle, or None unless all are
        ready."""
        if not all(map(self._is_ready, replica.hosts)):
            return None
        command: Assign = {"type": "take", "replica": replica.id, "step": step, "hosts": compress(replica.hosts)}
        log = self._steps[replica.hosts[0]].request.log
        self._spawn(asyncio.to_thread(_link, log, self._paths.step_log(replica.id, step)))
        steps = {}
        for host in replica.hosts:
            del self._starts[host]
            request, handle = self._steps.pop(host)
            steps[request.name] = handle
            self._send(self._ready.pop(host), command)
        return combine_steps(steps)

    def detach(self) -> None:
        for _, handle in self._steps.values():
            handle.detach()

    async def end(self) -> None:
        await asyncio.gather(*(handle.kill(unreachable=True) for _, handle in self._steps.values()))


def combine_steps(steps: Mapping[str, StepHandle]) -> tuple[str, StepHandle]:
    """Returns one name and one handle for the job steps that make up a replica."""
    if len(steps) == 1:
        return next(iter(steps.items()))
    group = StepGroup(steps)
    return group.name, group


def _link(log: Path, name: Path) -> None:
    """Hard-links the log under a second name, if possible."""
    with contextlib.suppress(OSError):
        name.parent.mkdir(parents=True, exist_ok=True)
        os.link(log, name)
