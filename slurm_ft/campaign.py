"""Part of a split module."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from slurm_ft.control import POLL_SECONDS, RESPONSE_TIMEOUT, Deadline, Now, Wait, inject, injection_request
from slurm_ft.core.state import State
from slurm_ft.errors import RunFailed
from slurm_ft.faults.kinds import Target, parse_fault
from slurm_ft.faults.planning import PlannedFault, choose_target
from slurm_ft.observe.watch import RunWatch
from slurm_ft.paths import RunPaths


@dataclass(frozen=True)
class InjectionResult:
    """What came of a strike: whom it hit, or why it did not fall."""

    fault: PlannedFault
    replica: int | None = None
    rank: int = 0
    error: str = ""


Injector = Callable[[PlannedFault, int | None, int], str]
"""Carries a strike out at a replica (None: at the run) and a rank; gives why it could not, or ''."""


def request_injector(
    paths: RunPaths, watch: RunWatch, wait: Wait = time.sleep, clock: Now = time.monotonic
) -> Injector:
    """Strikes by asking the run itself, as `slurm-ft inject` does."""

    def strike(what: PlannedFault, replica: int | None, rank: int) -> str:
        request = injection_request(replica, rank, what.kind)
        try:
            inject(paths, request, watch, Deadline(RESPONSE_TIMEOUT, wait, clock))
        except RunFailed as error:
            return error.message
        return ""

    return strike


def run_campaign(
    strikes: Iterable[PlannedFault],
    watch: RunWatch,
    ranks: int,
    hosts: int,
    striker: Injector,
    tell: Callable[[InjectionResult], None],
    wait: Wait = time.sleep,
    clock: Now = time.monotonic,
) -> None:
    """Strike by the schedule until it is over or the run has ended. `ranks` and `hosts` are those of each replica;
    `tell` hears of each strike."""
    began = clock()
    for strike in strikes:
        while True:
            watch.poll()
            if watch.ended is not None:
                return
            if (left := strike.at - (clock() - began)) <= 0:
                break
            wait(min(POLL_SECONDS, left))
        whom = choose_target(strike, healthy_replicas(watch), ranks, hosts)
        if whom is None:
            tell(InjectionResult(strike, error="the last healthy replica is spared"))
            continue
        replica = None if parse_fault(strike.kind)[0].target is Target.RUN else whom[0]
        tell(InjectionResult(strike, replica, whom[1], striker(strike, replica, whom[1])))


def healthy_replicas(watch: RunWatch) -> list[int]:
    """The replicas that train now."""
    return [replica.id for replica in watch.ledger.state.replicas if replica.state is State.TRAINING]
