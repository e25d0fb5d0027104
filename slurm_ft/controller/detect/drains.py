"""Finds out which of the job's nodes Slurm is draining.

A run with spare nodes asks `sinfo` for the states DRAIN and FAIL. A drained node is no spare until Slurm resumes it. A
vacated node keeps its keeper, and the controller if it is the head node. A move that has failed is tried again after 10
minutes, and then at doubling intervals.

Slurm 26.11 can also drain single GPUs. A node counts as drained if the job holds such a GPU on it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RunState
from slurm_ft.launch.base import JobAllocation
from slurm_ft.slurm.client import SlurmClient, Unreachable


async def watch_drains(
    spec: RunSpec, allocation: JobAllocation | None, state: Callable[[], RunState], record: RecordEvent
) -> None:
    """Calls sinfo periodically until cancelled. Slurm does not notify a job of a drain."""
    while allocation is not None and spec.policy.drain_interval:
        await asyncio.sleep(spec.policy.drain_interval)
        before = state()
        if not before.spares and not before.moves.drained:
            continue  # the answer would change nothing, and sinfo is expensive for slurmctld
        hosts = {*before.spares, *before.moves.withheld, *(host for r in before.replicas for host in r.hosts)}
        reasons = await asyncio.to_thread(drain_reasons, SlurmClient(), allocation.slurm_id, hosts)
        if state().ended is not None:
            continue
        for host, why in sorted(reasons.items()):
            was_drained = host in before.moves.drained
            if why is not None and not was_drained:
                record(Kind.HOST_DRAINED, host=host, why=why)
            elif why is None and was_drained:
                record(Kind.HOST_RESUMED, host=host)


def drain_reasons(client: SlurmClient, job_id: str, hosts: Collection[str]) -> dict[str, str | None]:
    """Maps each node to the reason for its drain, or to None. Omits the nodes about which Slurm has not answered."""
    drains = client.drains(hosts)
    if isinstance(drains, Unreachable):
        return {}
    reasons = {host: drains.whole.get(host) for host in hosts}
    if not drains.degraded:
        return reasons
    gpus = client.drained_gpus(job_id, drains.degraded)
    if isinstance(gpus, Unreachable):
        return {host: why for host, why in reasons.items() if host not in drains.degraded}
    return reasons | gpus
