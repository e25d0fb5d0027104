"""Keeps the later jobs of a run off the nodes that an earlier job found bad."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Collection, Iterable

from slurm_ft.errors import SlurmFTError
from slurm_ft.run_folder.event_log import fold_cached
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.slurm.hostlist import compress


def bad_hosts(paths: RunPaths) -> frozenset[str]:
    """Returns the nodes that the run found faulty, or an empty set if the event log cannot be read."""
    # Imported lazily: it loads zmq and asyncio, which would slow down commands such as `status`.
    from slurm_ft.controller.history import History

    with contextlib.suppress(OSError, KeyError):
        history, _ = fold_cached(History(), paths.events, paths.history)
        return history.state.bad_hosts
    return frozenset()


def exclude(hosts: Collection[str], jobs: Iterable[str], client: SlurmClient) -> None:
    """Adds `hosts` to the excluded nodes of pending jobs. A job that gets one anyway uses it as its last spare node."""
    if not hosts:
        return
    names = compress(sorted(hosts))
    for job in jobs:
        try:
            response = client.exclude(job, hosts)
        except SlurmFTError as error:
            response = Unreachable(error.message)
        if isinstance(response, Unreachable):
            result = f"cannot exclude {names}: {response.reason}"
        else:
            result = f"excludes {names}"
        print(f"slurm-ft: job {job} {result}", file=sys.stderr, flush=True)
