"""Checks that are random, follow moving versions or take long, and so cannot gate a change."""

import faulthandler
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MUTATION_BATCHES = 10
"""All mutations together take longer than the timeout of one test."""

pytestmark = [pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(1800)]
needs_slurm = pytest.mark.skipif(not shutil.which("slurmctld"), reason="needs Slurm")


def python(*arguments, **variables):
    """Returns the exit code. pytest shows the output of a failure."""
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, env=os.environ | variables).returncode


@pytest.mark.timeout(3600)  # all stories in one process take 25 minutes with half of a 2 GHz core
@pytest.mark.parametrize("batch", range(5))
def test_simulations_with_new_seeds(batch, search_seed, tmp_path):
    faulthandler.cancel_dump_traceback_later()  # pyproject.toml's limit for deadlocks is shorter than this test's
    offset = str(search_seed)
    code = python("-m", "pytest", "-q", f"--basetemp={tmp_path}", "tests/stories", SLURM_FT_TEST_SEEDS=offset)
    assert code == 0, f"replay with SLURM_FT_TEST_SEEDS={offset}"


def test_one_history_with_new_seeds(search_seed):
    pytest.importorskip("torchft")
    assert python("-m", "tests.virtual.replicas.search", str(search_seed), "500") == 0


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
