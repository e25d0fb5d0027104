"""Keeps the later jobs of a run off the nodes that an earlier job found bad or has lost.

A job must stay able to start, so it excludes only as many nodes as the cluster can replace now. The choice is made anew
for each job, and may lift exclusions. `excluded.json` lists those that slurm-ft has made: all others are the user's.

A node can replace another if it is in service in the job's partition and reservation, and has the same CPUs, memory and
GPUs, and with `--constraint` the same features. Exclusions apply to the requeued job, the rest of a chain, and a
resubmitted job that is still pending.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Collection, Iterable

from slurm_ft.core import missing_nodes
from slurm_ft.core.state import RunState
from slurm_ft.errors import RunFolderError, SlurmFTError
from slurm_ft.run_folder.event_log import fold_cached
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.slurm.hostlist import compress
from slurm_ft.slurm.views import NodeRequest
from slurm_ft.util.files import read_json, write_json


def exclude(paths: RunPaths, jobs: Iterable[str], client: SlurmClient) -> None:
    """Updates the excluded nodes of pending jobs. A job that gets a bad node anyway uses it as its last spare node."""
    for job in jobs:
        apply(choose(paths, job, client), job, client)


def choose(
    paths: RunPaths, job: str, client: SlurmClient, size: int = 0, unfit: Collection[str] = ()
) -> set[str] | None:
    """Returns all nodes that the job should exclude, or None for no change.

    `size` is its number of nodes. Slurm does not report that for a running job that has lost some. A job that
    could not train on the nodes `unfit` avoids them once, and also those of the run's other jobs.
    """
    state = last_state(paths)
    avoided = [*unfit, *state.host_jobs] if unfit else []
    unwanted = list(dict.fromkeys([*_unwanted(state), *avoided]))
    added: dict[str, list[str]] = {}
    with contextlib.suppress(RunFolderError):
        added = read_json(paths.excluded)
    ours = set(added.get(job, ()))
    if not unwanted and not ours:
        return None
    request = client.node_request(job, like={*unwanted, *(host for r in state.replicas for host in r.hosts)})
    if isinstance(request, Unreachable):
        _log(job, f"cannot exclude {compress(sorted(unwanted))}: {request.reason}")
        return None

    users = request.excluded - ours
    chosen = _affordable([host for host in unwanted if host not in users], request, users, max(size, request.size))
    if rest := set(unwanted) - users - chosen:
        _log(job, f"cannot exclude {compress(sorted(rest))}: it could not start on the other nodes")
    with contextlib.suppress(OSError):
        write_json(paths.excluded, {**added, job: sorted(ours | chosen)})
    excluded = chosen | users
    if excluded == request.excluded:
        return None
    _log(job, f"will exclude {compress(sorted(excluded))}" if excluded else "may use all nodes again")
    return excluded


def apply(excluded: set[str] | None, job: str, client: SlurmClient) -> None:
    """Gives a pending job the result of `choose`."""
    if excluded is None:
        return
    try:
        response = client.exclude(job, excluded)
    except SlurmFTError as error:
        response = Unreachable(error.message)
    if isinstance(response, Unreachable):
        _log(job, f"cannot change its excluded nodes: {response.reason}")


def last_state(paths: RunPaths) -> RunState:
    # Imported lazily: it loads zmq and asyncio, which would slow down commands such as `status`.
    from slurm_ft.controller.history import History

    with contextlib.suppress(OSError, KeyError):
        history, _ = fold_cached(History(), paths.events, paths.history)
        return history.state
    return RunState()


def _unwanted(state: RunState) -> list[str]:
    """Returns the nodes to avoid, the most important first. One that is merely missing is avoided for one job."""
    lacking = [host for replica in state.replicas for host in missing_nodes.lacking(replica, state)]
    missing = [host for host, lost in state.lost.items() if lost.away and lost.suspected_of is None]
    return list(dict.fromkeys([*lacking, *sorted(state.bad_hosts), *missing]))


def _affordable(hosts: list[str], request: NodeRequest, users: frozenset[str], size: int) -> set[str]:
    """Returns those of `hosts` without which the job can start. If it cannot start anyway, it waits for any of them."""
    surplus = len(request.usable - users) - size
    chosen = set()
    for host in hosts:
        cost = int(host in request.usable)
        if cost <= surplus and host not in request.required:
            chosen.add(host)
            surplus -= cost
    return chosen


def _log(job: str, message: str) -> None:
    print(f"slurm-ft: job {job} {message}", file=sys.stderr, flush=True)
