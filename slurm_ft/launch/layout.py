"""How a step is started: by `srun` in an allocation (srun.py), or as processes of this machine (local.py). Here is what
both share: the allocation, what to start, how a process is watched, and how a host is checked.

`Session` is `session.json`, written once by a session's first head for heads on other hosts. The first one finds the
job in its surroundings (the batch step); one that takes over runs in a step of its own, and must not depend on what
Slurm says there.

A health check is any command: 0 says fit, anything else unfit, and what it printed says why (`ERROR: ...` first, as
`slurm-ft check` does).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from slurm_ft.errors import SpecError
from slurm_ft.slurm.hostlist import compress


class Layout(NamedTuple):
    """The hosts of each replica, and the spares."""

    replicas: tuple[tuple[str, ...], ...]
    spares: tuple[str, ...]


def assign(
    hosts: Sequence[str],
    replicas: int,
    hosts_per_replica: int,
    spares: int = 0,
    ranks_per_host: int = 1,
) -> Layout:
    """Lay replicas over hosts in the given order: Slurm lists neighbours of the network next to each other.

    Every host beyond the replicas is a spare, and `spares` is the least number of them. Raises SpecError that lists all
    that is wrong.
    """
    counts = [
        ("replicas", replicas, 1),
        ("hosts per replica", hosts_per_replica, 1),
        ("spares", spares, 0),
        ("ranks per host", ranks_per_host, 1),
    ]
    problems = [(f"{value} {what}", f"give {least} or more") for what, value, least in counts if value < least]
    names = Counter(hosts)
    if len(names) < len(hosts):
        twice = compress([host for host, count in names.items() if count > 1])
        problems.append(
            (f"{len(hosts)} hosts but only {len(names)} names: {twice} more than once", "name each host once")
        )
    if not problems:
        problems = _fit_problems(len(hosts), replicas, hosts_per_replica, spares)
    if problems:
        raise SpecError(problems)
    used = replicas * hosts_per_replica
    cut = [tuple(hosts[start : start + hosts_per_replica]) for start in range(0, used, hosts_per_replica)]
    return Layout(tuple(cut), tuple(hosts[used:]))


def _fit_problems(hosts: int, replicas: int, hosts_per_replica: int, spares: int) -> list[tuple[str, str]]:
    needed = replicas * hosts_per_replica + spares
    if needed <= hosts:
        return []
    what = f"{_pluralize(replicas, 'replica')} of {_pluralize(hosts_per_replica, 'host')}"
    if spares:
        what += f" and {_pluralize(spares, 'spare')}"
    verb = "needs" if replicas == 1 and not spares else "need"
    have = f"there {'is' if hosts == 1 else 'are'} {hosts}"
    hint = f"ask Slurm for {_pluralize(needed, 'node')}"
    fitting = max(0, hosts - spares) // hosts_per_replica
    if fitting:
        hint += f", or run {_pluralize(fitting, 'replica')}"
    return [(f"{what} {verb} {_pluralize(needed, 'host')}, and {have}", hint)]


def _pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
