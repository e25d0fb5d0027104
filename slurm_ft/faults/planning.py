"""Plans the faults of a campaign. The same seed and the same healthy replicas result in the same faults."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from slurm_ft.faults.kinds import Target, parse_fault


@dataclass(frozen=True)
class PlannedFault:
    """A fault that is due `at` seconds into a campaign. `pick` and `pick_rank`, in [0, 1), select the replica and the
    rank."""

    at: float
    kind: str
    pick: float
    pick_rank: float


def schedule_faults(seed: int, kinds: Sequence[str], every: float, duration: float) -> Iterator[PlannedFault]:
    """Yields faults for `duration` seconds, at random intervals of 0.5 to 1.5 times `every` seconds."""
    rng = random.Random(seed)
    at = 0.0
    while (at := at + every * rng.uniform(0.5, 1.5)) <= duration:
        yield PlannedFault(at, rng.choice(kinds), rng.random(), rng.random())


def choose_target(fault: PlannedFault, healthy: Sequence[int], ranks: int, hosts: int) -> tuple[int, int] | None:
    """Returns the (replica, rank) to inject the fault into, or None if that would hit the last healthy replica.

    `ranks` and `hosts` are counts per replica. For a node fault, the rank is the first one on that node.
    """
    target = parse_fault(fault.kind)[0].target
    if target is Target.RUN:
        return 0, 0
    if len(healthy) < 2:
        return None
    replica = sorted(healthy)[int(fault.pick * len(healthy))]
    if target is Target.RANK:
        return replica, int(fault.pick_rank * ranks)
    return replica, int(fault.pick_rank * hosts) * (ranks // hosts)
