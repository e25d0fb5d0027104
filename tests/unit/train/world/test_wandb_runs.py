"""Which W&B run a restart continues."""

import pytest

from slurm_ft.train.world.wandb_runs import _assigned_id, claim
from tests.unit.agent.rank_environments import wandb_run_id


@pytest.fixture
def assigned(tmp_path, monkeypatch):
    """Sets the variables of a rank, and returns the ID that its agent has assigned."""
    folder = tmp_path / f"my run: {'7' * 40}"
    run_id = wandb_run_id(folder)
    for name, value in {"SLURM_FT_RUN": folder, "SLURM_FT_REPLICA": 0, "RANK": 0, "WANDB_RUN_ID": run_id}.items():
        monkeypatch.setenv(name, str(value))
    return run_id


@pytest.fixture
def attempt(assigned, monkeypatch):
    def run(number, *settings):
        monkeypatch.setenv("SLURM_FT_ATTEMPT", str(number))
        return [claim(each).removeprefix(assigned) for each in settings]

    return run


def test_equal_runs_are_told_apart_by_their_order(attempt):
    assert attempt(1, "a", "a") == ["", "-2"]
    assert attempt(2, "a", "a", "a") == ["", "-2", "-3"]


def test_restart_that_skips_finished_folds_continues_the_interrupted_one(attempt):
    assert attempt(1, {"fold": 0}, {"fold": 1}) == ["", "-2"]
    assert attempt(2, {"fold": 1}, {"fold": 2}) == ["-2", "-3"]


def test_the_only_run_continues_although_its_config_has_changed(attempt):
    assert attempt(1, {"resume": None}) == attempt(2, {"resume": "step_5"}) == [""]


@pytest.mark.parametrize("chosen", ["fold-0-0", "sweep-20260101-0-0"])
def test_users_id_that_ends_like_an_assigned_one_is_left_alone(assigned, monkeypatch, chosen):
    assert _assigned_id() == assigned
    monkeypatch.setenv("WANDB_RUN_ID", chosen)
    assert _assigned_id() == ""
