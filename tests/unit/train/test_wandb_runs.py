"""Which W&B run a restart continues."""

import pytest

from slurm_ft.train.runtime.wandb_runs import claim


@pytest.fixture
def attempt(tmp_path, monkeypatch):
    for name, value in {"SLURM_FT_RUN": tmp_path, "SLURM_FT_REPLICA": 0, "RANK": 0, "WANDB_RUN_ID": "r-0-0"}.items():
        monkeypatch.setenv(name, str(value))

    def run(number, *settings):
        monkeypatch.setenv("SLURM_FT_ATTEMPT", str(number))
        return [claim(each).removeprefix("r-0-0") for each in settings]

    return run


def test_equal_runs_are_told_apart_by_their_order(attempt):
    assert attempt(1, "a", "a") == ["", "-2"]
    assert attempt(2, "a", "a", "a") == ["", "-2", "-3"]


def test_restart_that_skips_finished_folds_continues_the_interrupted_one(attempt):
    assert attempt(1, {"fold": 0}, {"fold": 1}) == ["", "-2"]
    assert attempt(2, {"fold": 1}, {"fold": 2}) == ["-2", "-3"]


def test_the_only_run_continues_although_its_config_has_changed(attempt):
    assert attempt(1, {"resume": None}) == attempt(2, {"resume": "step_5"}) == [""]
