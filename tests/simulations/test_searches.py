"""Simulations with new seeds. They are random and take long, and so cannot gate a change."""

import faulthandler

import pytest

from tests.support.searches import MARKS, python

pytestmark = MARKS


@pytest.mark.timeout(3600)  # all stories in one process take 25 minutes with half of a 2 GHz core
@pytest.mark.parametrize("batch", range(5))
def test_simulations_with_new_seeds(batch, search_seed, tmp_path):
    faulthandler.cancel_dump_traceback_later()  # pyproject.toml's limit for deadlocks is shorter than this test's
    offset = str(search_seed)
    code = python(
        "-m", "pytest", "-q", f"--basetemp={tmp_path}", "tests/simulations/stories", SLURM_FT_TEST_SEEDS=offset
    )
    assert code == 0, f"replay with SLURM_FT_TEST_SEEDS={offset}"


@pytest.mark.timeout(3600)  # 500 seeds take 30 minutes with half of a busy core
def test_one_history_with_new_seeds(search_seed):
    pytest.importorskip("torchft")
    faulthandler.cancel_dump_traceback_later()
    assert python("-m", "tests.simulations.virtual.replicas.search", str(search_seed), "500") == 0


@pytest.mark.parametrize(
    "seed", [2_000_022, 2_000_035, 2_000_040, 2_000_043, 2_000_079, 2_000_170, 2_000_218, 2_000_314]
)
def test_shared_runs_with_seeds_that_have_failed(seed):
    pytest.importorskip("torchft")
    assert python("-m", "tests.simulations.virtual.replicas.search", str(seed), "1") == 0


@pytest.mark.timeout(3600)
def test_shared_runs_with_new_seeds(search_seed):
    pytest.importorskip("torchft")
    from tests.simulations.virtual.replicas.search import SEEDS_WITH_ARRAYS

    faulthandler.cancel_dump_traceback_later()
    count = 200
    first = SEEDS_WITH_ARRAYS[search_seed % (len(SEEDS_WITH_ARRAYS) - count)]
    assert python("-m", "tests.simulations.virtual.replicas.search", str(first), str(count)) == 0


@pytest.mark.timeout(3600)
def test_joined_jobs_with_new_seeds(search_seed):
    pytest.importorskip("torchft")
    from tests.simulations.virtual.replicas.search import SEEDS_WITH_JOBS

    faulthandler.cancel_dump_traceback_later()
    count = 300
    first = SEEDS_WITH_JOBS[search_seed % (len(SEEDS_WITH_JOBS) - count)]
    assert python("-m", "tests.simulations.virtual.replicas.search", str(first), str(count)) == 0
