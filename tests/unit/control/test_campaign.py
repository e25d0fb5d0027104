"""Fault campaigns against a synthetic event log."""

from __future__ import annotations

from pathlib import Path

from slurm_ft.control.campaign import InjectionResult, PlannedFault, run_campaign
from slurm_ft.core.events import Event, Kind
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder.paths import RunPaths
from tests.support.histories import History, write_run


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def wait(self, seconds: float) -> None:
        self.now += max(seconds, 0.001)

    def __call__(self) -> float:
        return self.now


def two_training() -> History:
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).commit(2.0, replica, 1).progressed(2.0, replica)
    return h


def append(paths: RunPaths, *events: Event) -> None:
    with paths.events.open("a") as file:
        file.writelines(event.to_line() for event in events)


def inject_all(paths: RunPaths, *faults: PlannedFault, after: Event | None = None) -> list[InjectionResult]:
    """Runs a campaign in which each fault kills a rank and then logs the event `after`."""
    clock = Clock()
    results = list[InjectionResult]()

    def inject(fault: PlannedFault, replica: int | None, rank: int) -> None:
        if replica is not None:
            append(paths, History(2).killed(clock.now + 3, replica).events[-1])
        if after is not None:
            append(paths, after)

    run_campaign(faults, RunWatch(paths), 1, 1, inject, results.append, clock.wait, clock)
    return results


def test_last_healthy_replica_is_spared(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", two_training().sorted())
    first, second = inject_all(paths, PlannedFault(1, "kill", 0.9, 0.0), PlannedFault(2, "kill", 0.0, 0.0))
    assert (first.replica, first.error) == (1, None)
    assert second.error == "the last healthy replica is spared"


def test_run_level_fault_needs_no_healthy_replica(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", two_training().killed(3, 0).killed(3, 1).sorted())
    (result,) = inject_all(paths, PlannedFault(1, "controller", 0.9, 0.0))
    assert (result.replica, result.error) == (None, None)


def test_a_campaign_ends_with_its_run(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", two_training().sorted())
    end = Event(9.0, Kind.RUN_ENDED, None, {"code": 0, "why": ""})
    assert (
        len(inject_all(paths, PlannedFault(1, "lighthouse", 0, 0), PlannedFault(2, "lighthouse", 0, 0), after=end)) == 1
    )
