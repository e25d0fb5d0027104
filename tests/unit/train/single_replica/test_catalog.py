"""The catalog of just-in-time checkpoints."""

from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from slurm_ft.train.single_replica import journal
from slurm_ft.train.single_replica.catalog import Catalog


def test_manifest_needs_no_file_of_the_run(monkeypatch, tmp_path):
    """A survivor must hand over its state while the file server stalls."""
    monkeypatch.setenv("SLURM_FT_ATTEMPT", "3")
    monkeypatch.setattr(journal, "session_id", pytest.fail)
    training = SimpleNamespace(folder=tmp_path, hosts=["a", "b"], places=[tmp_path])
    assert Catalog(training).describe("state", step=7, stage=0).attempt == 3
