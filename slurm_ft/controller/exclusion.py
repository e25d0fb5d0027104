"""Keeps the later jobs of a run off the nodes that an earlier job found bad."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Collection, Iterable

from slurm_ft.errors import SlurmFTError
from slurm_ft.event_log import fold_cached
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.slurm.hostlist import compress


def bad_hosts(paths: RunPaths) -> frozenset[str]:
    """Returns none if the event log cannot be read: the run goes on in any case."""
    # Not at the top: it imports zmq and asyncio, which commands such as `status` must not pay for.
    from slurm_ft.controller.history import History

    with contextlib.suppress(OSError, KeyError):
        return fold_cached(History(), paths.events, paths.history)[0].state.bad_hosts
    return frozenset()


def exclude(hosts: Collection[str], jobs: Iterable[str], client: SlurmClient) -> None:
    """Adds the hosts to the excluded nodes of pending jobs. A job that gets one anyway uses it as its last spare."""
    names = compress(sorted(hosts))
    for job in jobs if hosts else ():
        try:
            answer = client.exclude(job, hosts)
        except SlurmFTError as error:
            answer = Unreachable(error.message)
        result = f"cannot exclude {names}: {answer.reason}" if isinstance(answer, Unreachable) else f"excludes {names}"
        print(f"slurm-ft: job {job} {result}", file=sys.stderr, flush=True)
