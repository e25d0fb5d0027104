"""Runs a fault injection campaign: a schedule of faults, each aimed at a replica that is training at the time.

The same seed and the same healthy replicas result in the same faults.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from slurm_ft.control.commands import POLL_SECONDS, RESPONSE_TIMEOUT, Deadline, Now, Wait, inject, injection_request
from slurm_ft.core.state import RANKS_RUN, State
from slurm_ft.errors import RunFailed
from slurm_ft.faults.kinds import Target, parse_fault
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder.paths import RunPaths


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


@dataclass(frozen=True)
class InjectionResult:
    """The target of a planned fault. `error` says why the fault was not injected, and is None if it was."""

    fault: PlannedFault
    replica: int | None = None
    rank: int = 0
    error: str | None = None


Injector = Callable[[PlannedFault, int | None, int], None]
"""Injects a fault into a replica (None: the whole run) and rank. Raises RunFailed if it cannot."""


def request_injector(paths: RunPaths, watch: RunWatch) -> Injector:
    """Returns an injector that sends requests to the run's controller, as `slurm-ft inject` does."""

    def send(fault: PlannedFault, replica: int | None, rank: int) -> None:
        inject(paths, injection_request(replica, rank, fault.kind), watch, Deadline(RESPONSE_TIMEOUT))

    return send


def run_campaign(
    schedule: Iterable[PlannedFault],
    watch: RunWatch,
    ranks: int,
    hosts: int,
    injector: Injector,
    on_result: Callable[[InjectionResult], None],
    wait: Wait = time.sleep,
    clock: Now = time.monotonic,
) -> None:
    """Injects the scheduled faults until none is left or the run ends. `ranks` and `hosts` are counts per replica."""
    start = clock()
    for fault in schedule:
        while True:
            watch.poll()
            if watch.ended is not None:
                return
            if (remaining := fault.at - (clock() - start)) <= 0:
                break
            wait(min(POLL_SECONDS, remaining))
        ranks = max([ranks, *(replica.ranks for replica in watch.ledger.state.replicas)])  # a launcher may add ranks
        target = choose_target(fault, healthy_replicas(watch), ranks, hosts)
        if target is None:
            on_result(InjectionResult(fault, error="the last healthy replica is spared"))
            continue
        on_result(_inject_planned(fault, *target, injector))


def _inject_planned(fault: PlannedFault, replica: int | None, rank: int, injector: Injector) -> InjectionResult:
    kind, _ = parse_fault(fault.kind)
    if kind.target is Target.RUN:
        replica = None
    try:
        injector(fault, replica, rank)
    except RunFailed as error:
        return InjectionResult(fault, replica, rank, error.message)
    return InjectionResult(fault, replica, rank)


def healthy_replicas(watch: RunWatch) -> list[int]:
    """Returns the replicas that are currently training. A Monarch program need not report that."""
    states = RANKS_RUN if watch.ledger.state.roles else {State.TRAINING}
    return [replica.id for replica in watch.ledger.state.replicas if replica.state in states]
