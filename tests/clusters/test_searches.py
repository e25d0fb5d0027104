"""Checks that are random, follow moving versions or take long, and so cannot gate a change."""

import shutil
import tomllib

import pytest

from tests.support.searches import MARKS, ROOT, python

MUTATION_BATCHES = 10
"""All mutations together take longer than the timeout of one test."""

pytestmark = MARKS
needs_slurm = pytest.mark.skipif(not shutil.which("slurmctld"), reason="needs Slurm")


@needs_slurm
@pytest.mark.serial  # load from other tests would cause incidents of its own
@pytest.mark.parametrize(
    ("program", "minutes"),
    [("torchft", 6), ("keep-ddp", 3), ("keep-fsdp", 3), ("trainer-ddp", 3), ("trainer-fsdp", 3)],
)
def test_soak_with_a_new_seed(program, minutes, search_seed):
    options = [f"--seed={search_seed}", f"--program={program}", f"--minutes={minutes}"]
    assert python("scripts/dev/soak_seeds", "--search=1", *options) == 0


@needs_slurm
@pytest.mark.parametrize("batch", range(MUTATION_BATCHES))
def test_every_mutation_fails_its_test(batch):
    rows = tomllib.loads((ROOT / "scripts/experiments/without_repairs.toml").read_text())["row"]
    tests = sorted({row["test"] for row in rows})[batch::MUTATION_BATCHES]  # each test needs only one baseline
    selection = [f"--only={row['name']}" for row in rows if row["test"] in tests]
    assert python("scripts/experiments/without_repairs", *selection) == 0


@needs_slurm
def test_slurm_of_debian_sid():
    assert python("scripts/dev/slurm_matrix", "--versions", "26.05") == 0
