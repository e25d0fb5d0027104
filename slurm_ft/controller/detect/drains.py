"""Finds out which of the job's nodes Slurm is draining.

A run with spare nodes asks `sinfo` for the states DRAIN and FAIL. A drained node is no spare until Slurm resumes it. A
vacated node keeps its keeper, and the controller if it is the head node. A move that has failed is tried again after 10
minutes, and then at doubling intervals.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RunState
from slurm_ft.launch.clusters import backend_of
from slurm_ft.slurm.client import SlurmClient, Unreachable


async def watch_drains(spec: RunSpec, state: Callable[[], RunState], record: RecordEvent) -> None:
    """Calls sinfo periodically until cancelled. Slurm does not notify a job of a drain."""
    while backend_of(spec.cluster).uses_slurm and spec.policy.drain_interval:
        await asyncio.sleep(spec.policy.drain_interval)
        before = state()
        if not before.spares and not before.moves.drained:
            continue  # the answer would change nothing, and sinfo is expensive for slurmctld
        hosts = {*before.spares, *before.moves.withheld, *(host for r in before.replicas for host in r.hosts)}
        drained = await asyncio.to_thread(SlurmClient().drained, hosts)
        if isinstance(drained, Unreachable) or state().ended is not None:
            continue
        for host in sorted(hosts):
            if host in drained and host not in before.moves.drained:
                record(Kind.HOST_DRAINED, host=host, why=drained[host])
            elif host not in drained and host in before.moves.drained:
                record(Kind.HOST_RESUMED, host=host)
