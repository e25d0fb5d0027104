"""Real replicas that train the same batches. tests/processes/train/test_batch_digests.py has the variants."""

import pytest

from tests.processes.local import replicated

pytest.importorskip("torchft")


def test_same_batches_get_a_warning_and_the_run_finishes(run):
    replicated.start(run, "--replicas=2", "--min-replicas=2", steps=12)
    result = run.completed()
    assert result.returncode == 0
    assert "replicas 0 and 1 train the same batches" in result.stdout + result.stderr
