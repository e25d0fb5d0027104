"""Simulated runs finish under random faults and violate no invariant.

`scripts/experiments/simulate` tries more seeds.
"""

from __future__ import annotations

import pytest

from slurm_ft.controller.detect.failure_detector import FailureDetector
from slurm_ft.controller.loop import Supervisor
from tests.simulations.simulation import Broken, Simulation

LOST = [(60.0, "full", 0), (61.0, "rank", 0), (80.0, "rank", 0), (100.0, "controller", 0), (100.1, "free", 0)]
"""Two restarts that are not logged yet when the controller crashes."""
AGAIN = (100.2, "rank", 0)


@pytest.mark.parametrize("seed", range(12))
def test_run_survives_bursts_of_up_to_three_faults(seed: int) -> None:
    Simulation(seed, longest=400.0).run()


@pytest.mark.parametrize("seed", range(6))
def test_replica_recovers_after_unlogged_restarts(seed: int) -> None:
    assert Simulation(seed, longest=400.0, plan=[*LOST, AGAIN]).run() == 0


def test_simulation_detects_a_controller_that_ignores_unlogged_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FailureDetector, "_check_missing_ranks", lambda self, now: None)
    monkeypatch.setattr(Supervisor, "adopt_attempt", lambda *_: None)
    with pytest.raises(Broken, match=r"(?s)replica 0 is RUNNING and has no process\n.*fault: rank"):
        for seed in range(6):
            Simulation(seed, longest=400.0, plan=[*LOST, AGAIN]).run()
