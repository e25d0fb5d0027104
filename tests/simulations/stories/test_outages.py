"""The invariants of the restart policy hold in simulated runs, and each check fails without the code that it guards."""

import pytest

from slurm_ft.core.blame import Suspect
from tests.simulations.outage_simulation import OutageSimulation
from tests.simulations.simulation import Broken

ONE = (1, 4, 1, 1)
MANY = (4, 1, 0, 3)


@pytest.mark.parametrize("seed", [*range(12), 24, 48])
def test_the_invariants_hold_under_random_outages(seed):
    OutageSimulation(seed, outage_timeout=400.0).run()


@pytest.mark.parametrize(
    ("invariant", "faults", "shape", "code", "result"),
    [
        (1, ["head"], (3, 1, 0, 1), "controller.lighthouse.confirmations.Confirmations._proven", True),
        (2, ["unknown gpu"], ONE, "core.blame._suspect", Suspect()),
        (3, ["storage"], ONE, "core.known_errors.classify", ""),
        (3, ["endless switch"], MANY, "core.missing_nodes._is_awaited", False),
        (4, ["blip"] * 4, MANY, "core.missing_nodes._keeps_ranks", False),
        (5, ["endless switch"], MANY, "core.decide._quorum_blocks_save", False),
        (6, ["rare"] * 4, (1, 2, 0, 1), "core.spec.Budget.used", 3),
    ],
)
def test_a_broken_policy_is_detected(monkeypatch, invariant, faults, shape, code, result):
    OutageSimulation(0, faults, shape).run()
    monkeypatch.setattr(f"slurm_ft.{code}", lambda *_: result)
    with pytest.raises(Broken, match=f"invariant {invariant}"):
        OutageSimulation(0, faults, shape).run()
