"""A replica 0 whose peers have finished without it. tests/simulations/stories/test_one_history.py has whole runs."""

from unittest import mock

import pytest

pytest.importorskip("torch")

from slurm_ft.errors import UsageError
from slurm_ft.train.replicas.optimizer import missed_end
from slurm_ft.train.runtime import progress


@pytest.fixture
def loaded():
    return []


@pytest.fixture
def late(monkeypatch, loaded):
    """It has missed three steps."""
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "3")
    monkeypatch.setattr(progress, "COMMANDS", {})
    monkeypatch.setattr(missed_end, "warn", mock.Mock())
    monkeypatch.setattr(missed_end, "_command", {"paths": ["model", "average"], "sync_steps": 10, "writer": "peer"})
    replica = missed_end.MissedEnd(mock.Mock(current_step=lambda: 7, state_dict=dict), loaded.append)
    replica.check()
    return replica


def test_a_loop_that_goes_on_after_the_missed_steps_fails(late, loaded):
    for _ in range(3 + missed_end.SPARE_TRIES):
        late.skip_to_end([])
    with pytest.raises(UsageError, match="finished the training at step 10, but this one's loop goes on"):
        late.skip_to_end([])
    assert loaded == ["model"]


@pytest.mark.parametrize(("folder", "expected"), [("average", "average"), ("model-of-replica-0", "model")])
def test_a_final_save_loads_what_the_peers_have_written_in_its_place(late, loaded, folder, expected):
    late.load_final_model(folder)
    assert loaded == [expected]
    missed_end.warn.assert_called_once()
