"""Maintains the pool of spare nodes: checks idle spares, and probes lost nodes until they return.

All results go into the event log, so they survive a restart of the controller.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Mapping

from slurm_ft import env
from slurm_ft.controller.loop import Record
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.event_log import Clock
from slurm_ft.launch.base import Allocation, Launcher
from slurm_ft.launch.health_check import check_host
from slurm_ft.launch.srun import PROBE_OPTIONS, srun_argv, step_environment
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE
from slurm_ft.slurm.hostlist import expand

CHECK_SECONDS = 50.0
"""For one look; Slurm ends the step after a minute by itself."""
INTERVAL = 0.5
FIRST = 10.0
"""Seconds from a loss to the first look. Each one in vain doubles the time to the next, up to MOST."""
MOST = 300.0
MOST_AWAITED = 20.0
"""The same limit while a replica waits for a host."""
PROBES_AT_ONCE = 16
LOOK_SOON = "--immediate=10"
"""srun gives up after so many seconds in which the step cannot begin."""
PROBE_SECONDS = 30.0
"""For one look."""


class SpareWatch:
    """Checks waiting spares, so that a repair does not find a second broken host: one that fails is not taken until it
    passes again. `state` gives the run's state; `take` records an event."""

    def __init__(self, spec: RunSpec, launcher: Launcher, state: Callable[[], RunState], take: Record) -> None:
        self._spec, self._launcher, self._state, self._take = spec.host, launcher, state, take
        self._keeper = spec.replica.keeper  # there are keepers on spares too

    async def run(self) -> None:
        """Look at the spares until cancelled."""
        if not self._spec.health_check or not self._spec.spare_check:
            return
        while True:
            for host in self._state().spares:
                await self.look(host)
            await asyncio.sleep(self._spec.spare_check)

    async def look(self, host: str) -> None:
        """Look at one spare, and record what has changed with it."""
        way = self._launcher.health_check_command(host, self._spec.health_check)
        if way is None:
            return
        argv, environ = way
        what = await check_host(argv, {**environ, env.KEEPER_MODE: self._keeper}, CHECK_SECONDS)
        state = self._state()
        if host not in state.spares:  # it was taken meanwhile
            return
        if what.startswith("srun: ") and SLURMCTLD_UNREACHABLE.search(what):
            return  # Slurm did not answer, which says nothing of the host
        if what and state.unhealthy.get(host) != what:
            self._take(Kind.HOST_UNFIT, host=host, what=what)
        elif not what and host in state.unhealthy:
            self._take(Kind.HOST_FIT, host=host)


class ReturnWatch:
    """Looks at lost hosts of which nothing was heard: one that works is a spare from then on. A node that Slurm has
    found to be dead never comes back to this job. `state` gives the run's state; `take` records an event."""

    def __init__(
        self, allocation: Allocation | None, clock: Clock, state: Callable[[], RunState], take: Record
    ) -> None:
        self._allocation, self._clock, self._state, self._take = allocation, clock, state, take
        self._looked: dict[str, tuple[int, float]] = {}

    async def run(self) -> None:
        """Probes the lost hosts until cancelled."""
        await asyncio.gather(self._probe(), self._find_removed())

    async def _probe(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL)
            state = self._state()
            lost = {host: about.t for host, about in state.lost.items() if about.away and host not in state.removed}
            awaited = lost and any(r.state is State.PARKED for r in state.replicas)
            hosts = due(lost, self._looked, self._clock(), MOST_AWAITED if awaited else MOST)
            hosts.sort(key=lambda host: self._looked.get(host, (0, 0.0))[1])
            await asyncio.gather(*map(self._look, hosts[:PROBES_AT_ONCE]))

    async def _find_removed(self) -> None:
        """While a replica lacks a host, asks Slurm which hosts the job still has: the others will not return."""
        pause = FIRST / 2
        while self._allocation is not None:
            await asyncio.sleep(pause)
            if not any(_lacks_host(r, self._state()) for r in self._state().replicas):
                pause = FIRST / 2
                continue
            pause = min(1.5 * pause, 3 * MOST_AWAITED)
            job = await asyncio.to_thread(SlurmClient(timeout=PROBE_SECONDS).job, self._allocation.slurm_id)
            if isinstance(job, JobView) and job.nodelist and not (state := self._state()).stop:
                known = {*state.spares, *state.lost, *(host for r in state.replicas for host in r.hosts)}
                for host in sorted(known - state.removed - set(expand(job.nodelist))):
                    self._take(Kind.HOST_REMOVED, host=host)

    async def _look(self, host: str) -> None:
        argv, environ = probe_argv(self._allocation, host), step_environment(os.environ, "")
        if await check_host(argv, environ, PROBE_SECONDS):
            self._looked[host] = (self._looked.get(host, (0, 0.0))[0] + 1, self._clock())
        else:
            self._looked.pop(host, None)
            self._take(Kind.HOST_RETURNED, host=host)


def _lacks_host(r: Replica, state: RunState) -> bool:
    if r.state is State.PARKED:
        return not state.removed.issuperset(r.suspects)
    launch_failed = r.state in (State.PENDING, State.LAUNCHING) and r.failure and r.failure.launch
    return bool(launch_failed or (r.state in RANKS_RUN and r.unreachable))


def due(
    lost: Mapping[str, float], looked: Mapping[str, tuple[int, float]], now: float, most: float = MOST
) -> list[str]:
    """The hosts to look at now. `lost` holds when each was lost, `looked` how often it was looked at in vain and
    when last."""
    return [host for host, since in lost.items() if now >= _next(since, looked.get(host), most)]


def _next(since: float, looked: tuple[int, float] | None, most: float = MOST) -> float:
    if looked is None or looked[1] < since:  # it was lost again after it had come back
        return since + FIRST
    times, last = looked
    return last + min(FIRST * 2.0 ** min(times, 30), most)


def probe_argv(allocation: Allocation | None, host: str) -> list[str]:
    """The command line of the look at a lost host: its slurmd answers, and this Python has this package. Pure."""
    works = [sys.executable, "-c", "import slurm_ft.agent.main"]
    return (
        works
        if allocation is None
        else srun_argv(allocation, f"sft-probe-{host}", [host], works, *PROBE_OPTIONS, LOOK_SOON)
    )
