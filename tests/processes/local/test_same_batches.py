"""Real replicas that train the same batches. tests/processes/train/test_batch_digests.py has the variants."""

import pytest

from slurm_ft.train import last_save
from tests.processes.local import replicated

pytest.importorskip("torchft")


def test_same_batches_end_a_new_run_each_time(run):
    """The training may finish and save before the stop arrives. That is no result, and makes no resume of a new try."""
    del run.environment["SLURM_FT_SAME_BATCHES"]
    for _ in range(2):
        replicated.start(run, "--replicas=2", "--min-replicas=2", "--save-every=2", steps=8)
        code, why = run.ended()
        assert code == 93
        assert "replicas 0 and 1 train the same batches" in why
        assert last_save(run.paths.root) is None
