"""A rank recognizes the states that a rollback has abandoned."""

import json
from dataclasses import asdict

import pytest

from slurm_ft import env
from slurm_ft.core.rollback_state import Rollback
from slurm_ft.train.recovery.rollbacks import Rollbacks


@pytest.fixture
def rollbacks(tmp_path, monkeypatch):
    entry = asdict(Rollback("r", step=40, first=44, skip=2, void_from=41))
    (tmp_path / "saved.json").write_text(json.dumps({"schema": 1, "saves": [], "rollbacks": [entry]}))
    monkeypatch.setenv(env.RUN, str(tmp_path))
    return Rollbacks()


@pytest.mark.parametrize("peers_count", [0, 2])
def test_a_heal_is_refused_if_either_side_has_missed_a_rollback(rollbacks, peers_count):
    rollbacks.require_same(1)
    with pytest.raises(RuntimeError, match="missed a rollback"):
        rollbacks.require_same(peers_count)


@pytest.mark.parametrize(("step", "count", "is_abandoned"), [(40, 0, False), (41, 0, True), (41, 1, False)])
def test_only_later_states_from_before_the_rollback_are_abandoned(rollbacks, step, count, is_abandoned):
    assert rollbacks.have_abandoned(step, count) is is_abandoned
