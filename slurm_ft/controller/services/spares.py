"""Maintains the pool of spare nodes: checks idle spares, and probes lost nodes until they return.

All results go into the event log, so they survive a restart of the controller.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping

from slurm_ft import env
from slurm_ft.controller.joined_jobs import allocation_on
from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Kind
from slurm_ft.core.link_blame import retry_delay
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.launch.base import JobAllocation, Launcher
from slurm_ft.launch.health_check import check_host, confirm_timeout
from slurm_ft.launch.slurm.srun_command import NO_FABRIC, PROBE_OPTIONS, helper_argv, step_environment
from slurm_ft.run_folder.event_log import Clock
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, Unreachable
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE
from slurm_ft.slurm.hostlist import expand
from slurm_ft.util.own_python import own_python

CHECK_SECONDS = 50.0
"""Timeout of one health check. A second try gets twice as long, and Slurm kills its job step after two minutes."""
POLL_INTERVAL = 0.5
FIRST_PROBE_DELAY = 10.0
"""Seconds from the loss of a node to the first probe. Each failed probe doubles the delay, up to MAX_BACKOFF."""
MAX_BACKOFF = 300.0
URGENT_MAX_BACKOFF = 20.0
"""Replaces MAX_BACKOFF while a replica is waiting for a node."""
MAX_CONCURRENT_PROBES = 16
IMMEDIATE = "--immediate=10"
"""Makes srun give up if the job step cannot start within 10 s."""
PROBE_SECONDS = 30.0
"""Timeout of one probe."""
NEVER_PROBED = 0, 0.0


class SpareWatch:
    """Runs the health check on idle spare nodes. One that fails is not used for recovery until it passes again."""

    def __init__(self, spec: RunSpec, launcher: Launcher, state: Callable[[], RunState], record: RecordEvent) -> None:
        self._spec = spec.host
        self._launcher = launcher
        self._state = state
        self._record = record
        self._keeper = spec.replica.keeper  # keepers run on spare nodes too

    async def run(self) -> None:
        """Checks the spare nodes periodically until cancelled."""
        if not self._spec.health_check or not self._spec.spare_check:
            return
        while True:
            for host in self._state().spares:
                if self._state().job_on(host) is None:  # the check would have the environment of the head's job
                    await self.check(host)
            await asyncio.sleep(self._spec.spare_check)

    async def check(self, host: str) -> None:
        """Checks one spare node, and records any change in its health."""
        command = self._launcher.health_check_command(host, self._spec.health_check)
        if command is None:
            return
        argv, environ = command
        environ = {**environ, env.KEEPER_MODE: self._keeper}
        error = await check_host(argv, environ, CHECK_SECONDS)
        error = await confirm_timeout(error, argv, environ, 2 * CHECK_SECONDS)
        state = self._state()
        if host not in state.spares:  # a replica took it during the check
            return
        if error and error.startswith("srun: ") and SLURMCTLD_UNREACHABLE.search(error):
            return  # slurmctld is unreachable, which is not the node's fault
        if error and state.unhealthy.get(host) != error:
            self._record(Kind.HOST_UNFIT, host=host, what=error)
        elif not error and host in state.unhealthy:
            self._record(Kind.HOST_FIT, host=host)


class ReturnWatch:
    """Probes unreachable nodes, and makes each one that responds a spare node.

    A node that Slurm has removed from the job never returns to it.
    """

    def __init__(
        self,
        allocation: JobAllocation | None,
        clock: Clock,
        state: Callable[[], RunState],
        record: RecordEvent,
        min_replicas: int,
    ) -> None:
        self._min_replicas = min_replicas
        self._allocation = allocation
        self._clock = clock
        self._state = state
        self._record = record
        self._probes: dict[str, tuple[int, float]] = {}  # each node's failed probes, and the time of the last

    async def run(self) -> None:
        """Probes the lost nodes until cancelled."""
        await asyncio.gather(self._probe(), self._find_removed())

    async def _probe(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            state = self._state()
            lost = {
                host: loss.t + retry_delay(host, state, self._min_replicas)
                for host, loss in state.lost.items()
                if loss.away and host not in state.removed
            }
            if not lost:
                continue
            is_urgent = bool(state.parked)
            hosts = due(lost, self._probes, self._clock(), URGENT_MAX_BACKOFF if is_urgent else MAX_BACKOFF)
            hosts.sort(key=self._last_probed)  # so that every node gets its turn
            await asyncio.gather(*map(self._probe_host, hosts[:MAX_CONCURRENT_PROBES]))

    def _last_probed(self, host: str) -> float:
        _, probed_at = self._probes.get(host, NEVER_PROBED)
        return probed_at

    async def _find_removed(self) -> None:
        """While a replica lacks a node, asks Slurm which nodes the job still has. The others will not return."""
        pause = POLL_INTERVAL
        while self._allocation is not None:
            await asyncio.sleep(pause)
            if not any(_lacks_host(replica, self._state()) for replica in self._state().replicas):
                pause = POLL_INTERVAL  # failed launches use up a new run's budget within seconds
                continue
            pause = min(max(1.5 * pause, FIRST_PROBE_DELAY / 2), 3 * URGENT_MAX_BACKOFF)
            state = self._state()
            lacking = (replica for replica in state.replicas if _lacks_host(replica, state))
            jobs = {allocation_on(replica.hosts[0], self._allocation, state).slurm_id for replica in lacking}
            for job_id in sorted(jobs):
                await self._record_removed(self._allocation, job_id)

    async def _record_removed(self, own: JobAllocation, job_id: str) -> None:
        job = await asyncio.to_thread(SlurmClient(timeout=PROBE_SECONDS).job, job_id)
        state = self._state()
        if isinstance(job, Unreachable) or state.stop:
            return
        known = {*state.spares, *state.lost, *(host for replica in state.replicas for host in replica.hosts)}
        for host in sorted(known - state.removed):
            if allocation_on(host, own, state).slurm_id == job_id and _has_lost(job, host, state):
                self._record(Kind.HOST_REMOVED, host=host)

    async def _probe_host(self, host: str) -> None:
        allocation = self._allocation and allocation_on(host, self._allocation, self._state())
        argv = probe_argv(allocation, host)
        environ = step_environment(os.environ, "")
        error = await check_host(argv, environ, PROBE_SECONDS)
        if error:
            failures, _ = self._probes.get(host, NEVER_PROBED)
            self._probes[host] = failures + 1, self._clock()
        else:
            self._probes.pop(host, None)
            self._record(Kind.HOST_RETURNED, host=host)


def _has_lost(job: JobView | Unknown, host: str, state: RunState) -> bool:
    """Returns whether Slurm has taken the node from its job. A joined job that has ended has lost all of them."""
    joined = state.job_on(host)
    if isinstance(job, Unknown):
        return joined is not None
    if joined is not None and (job.state.is_ending or job.restarts > joined.restarts):
        return True
    return bool(job.nodelist) and host not in expand(job.nodelist)


def _lacks_host(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica misses a node of which it is not known yet that Slurm has removed it."""
    if replica.state is State.PARKED:
        return not all(map(state.is_gone, replica.suspects))
    if replica.state in (State.PENDING, State.LAUNCHING):
        return replica.launch_failed
    return replica.state in RANKS_RUN and bool(replica.unreachable)


def due(
    lost: Mapping[str, float], probes: Mapping[str, tuple[int, float]], now: float, max_backoff: float = MAX_BACKOFF
) -> list[str]:
    """Returns the nodes to probe now.

    `lost` has the time of each node's loss. `probes` has the number of its failed probes and the time of the last.
    """
    return [host for host, since in lost.items() if now >= _next_probe_time(since, probes.get(host), max_backoff)]


def _next_probe_time(since: float, probes: tuple[int, float] | None, max_backoff: float = MAX_BACKOFF) -> float:
    if probes is None or probes[1] < since:  # or the probes belong to an earlier loss
        return since + FIRST_PROBE_DELAY
    failures, last = probes
    return last + min(FIRST_PROBE_DELAY * 2.0 ** min(failures, 30), max_backoff)


def probe_argv(allocation: JobAllocation | None, host: str) -> list[str]:
    """Returns a command that succeeds if the node's slurmd responds and the node can import slurm-ft."""
    argv = [*own_python(), "-c", "import slurm_ft.agent.main"]
    if allocation is None:
        return argv
    return helper_argv(allocation, f"sft-probe-{host}", [host], argv, NO_FABRIC, *PROBE_OPTIONS, IMMEDIATE)
