"""Whole runs in a pretended cluster: each goes to its end, whatever happens to it, and breaks no rule on the way.

`scripts/experiments/simulate` searches for longer.
"""

from __future__ import annotations

import pytest

from slurm_ft.controller.failure_detector import FailureDetector
from slurm_ft.controller.loop import Supervisor
from tests.simulation import Broken, Simulation

LOST = [(60.0, "full", 0), (61.0, "rank", 0), (80.0, "rank", 0), (100.0, "controller", 0), (100.1, "free", 0)]
"""Two repairs that are not on the disk when the controller dies."""
AGAIN = (100.2, "rank", 0)


@pytest.mark.parametrize("seed", range(12))
def test_a_run_with_up_to_three_faults_at_once_goes_to_its_end_and_breaks_no_rule(seed: int) -> None:
    Simulation(seed, longest=400.0).run()


@pytest.mark.parametrize("seed", range(6))
def test_a_replica_whose_repairs_were_forgotten_is_not_left_behind(seed: int) -> None:
    assert Simulation(seed, longest=400.0, plan=[*LOST, AGAIN]).run() == 0


def test_a_controller_that_does_not_mend_it_breaks_a_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FailureDetector, "_check_missing_ranks", lambda self, now: None)
    monkeypatch.setattr(Supervisor, "adopt_attempt", lambda *_: None)
    with pytest.raises(Broken, match=r"(?s)replica 0 is RUNNING and has no process\n.*fault: rank"):
        for seed in range(6):
            Simulation(seed, longest=400.0, plan=[*LOST, AGAIN]).run()
