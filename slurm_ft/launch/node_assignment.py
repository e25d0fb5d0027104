"""Assigns the nodes of a job to replicas and spares."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SpecError
from slurm_ft.slurm.hostlist import compress


class NodeAssignment(NamedTuple):
    """The nodes of each replica, and the spare nodes."""

    replicas: tuple[tuple[str, ...], ...]
    spares: tuple[str, ...]


def assign_to_run(hosts: Sequence[str], spec: RunSpec) -> NodeAssignment:
    """Like `assign`, but a job that is too small for all replicas leaves the last ones without nodes."""
    fitting = spec.replicas_on(len(hosts))
    absent = spec.replicas - fitting
    if not hosts:  # a shared run
        return NodeAssignment(((),) * absent, ())
    spares = 0 if absent else spec.spares
    layout = assign(hosts, fitting, spec.replica.hosts, spares, spec.replica.ranks_per_host)
    return layout._replace(replicas=layout.replicas + ((),) * absent)


def assign(
    hosts: Sequence[str],
    replicas: int,
    hosts_per_replica: int,
    spares: int = 0,
    ranks_per_host: int = 1,
) -> NodeAssignment:
    """Gives each replica consecutive nodes, because Slurm lists nodes in the order of the network topology.

    All remaining nodes become spares; `spares` is the minimum number. Raises SpecError with every problem found.
    """
    counts = [
        ("replicas", replicas, 1),
        ("nodes per replica", hosts_per_replica, 1),
        ("spares", spares, 0),
        ("ranks per node", ranks_per_host, 1),
    ]
    problems = [(f"{value} {what}", f"use {minimum} or more") for what, value, minimum in counts if value < minimum]
    names = Counter(hosts)
    if len(names) < len(hosts):
        duplicates = compress([host for host, count in names.items() if count > 1])
        problems.append((f"the node list contains {duplicates} more than once", "list each node once"))
    if not problems:
        problems = _fit_problems(len(hosts), replicas, hosts_per_replica, spares)
    if problems:
        raise SpecError(problems)
    used = replicas * hosts_per_replica
    groups = [tuple(hosts[start : start + hosts_per_replica]) for start in range(0, used, hosts_per_replica)]
    return NodeAssignment(tuple(groups), tuple(hosts[used:]))


def _fit_problems(hosts: int, replicas: int, hosts_per_replica: int, spares: int) -> list[tuple[str, str]]:
    needed = replicas * hosts_per_replica + spares
    if needed <= hosts:
        return []
    what = f"{_pluralize(replicas, 'replica')} of {_pluralize(hosts_per_replica, 'node')}"
    if spares:
        what += f" and {_pluralize(spares, 'spare')}"
    verb = "needs" if replicas == 1 and not spares else "need"
    available = f"there {'is' if hosts == 1 else 'are'} {hosts}"
    hint = f"ask Slurm for {_pluralize(needed, 'node')}"
    fitting = max(0, hosts - spares) // hosts_per_replica
    if fitting:
        hint += f", or run {_pluralize(fitting, 'replica')}"
    return [(f"{what} {verb} {_pluralize(needed, 'node')}, but {available}", hint)]


def _pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
