"""Plans the faults of a campaign. The same seed and the same healthy replicas result in the same faults."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from slurm_ft.faults.kinds import Target, parse_fault


@dataclass(frozen=True)
class PlannedFault:
    """One fault of a campaign: `at` seconds after its beginning. `pick` and `pick_rank`, in [0, 1), choose whom."""

    at: float
    kind: str
    pick: float
    pick_rank: float


def schedule_faults(seed: int, kinds: Sequence[str], every: float, duration: float) -> Iterator[PlannedFault]:
    """The strikes of a campaign: one in `every` seconds on average, from half to one and a half of that apart."""
    dice = random.Random(seed)
    at = 0.0
    while (at := at + every * dice.uniform(0.5, 1.5)) <= duration:
        yield PlannedFault(at, dice.choice(kinds), dice.random(), dice.random())


def choose_target(strike: PlannedFault, healthy: Sequence[int], ranks: int, hosts: int) -> tuple[int, int] | None:
    """The replica and the rank to strike; None when it must not fall, because the last healthy replica would.

    A rank stands for the host it is on; a replica has `ranks` ranks, evenly on `hosts` hosts.
    """
    target = parse_fault(strike.kind)[0].target
    if target is Target.RUN:
        return 0, 0
    if len(healthy) < 2:
        return None
    replica = sorted(healthy)[int(strike.pick * len(healthy))]
    if target is Target.RANK:
        return replica, int(strike.pick_rank * ranks)
    return replica, int(strike.pick_rank * hosts) * (ranks // hosts)
