"""`slurm-ft rollback` on a stopped run, and what the other commands say of a rise and a rollback."""

import json
from dataclasses import asdict

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.core import rollbacks
from slurm_ft.core.events import Kind
from slurm_ft.core.rollback_state import LossRise, Rollback
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder import rollback_files
from tests.support.histories import History, write_run

RISE = LossRise(first=44, last=64, level=2.0, limit=2.5, loss=9.0)


def history(folder, rise=True, uses_steps=True):
    """A run at step 70. Retention has deleted the checkpoint of step 20, except for a file of the script."""
    run = History(1).launch(0.1, 0).ranks(0.5, 0).joins(1.0, 0).progressed(2.0, 0)
    if uses_steps:
        run.at(1.0, Kind.LOOP, 0, attempt=1, has_left=False)
    for step in range(1, 71):
        run.commit(2.0 + step, 0, step - 1, train_step=step)
    for step in (20, 30, 40, 50):
        path = folder / f"step-{step}"
        path.mkdir()
        (path / ("config.json" if step == 20 else ".metadata")).touch()
        write = {"id": str(step), "attempt": 1, "step": step, "path": str(path), "format": "dcp"}
        run.at(2.5 + step, Kind.CHECKPOINT_ENDED, 0, shared=True, complete=True, **write)
    if rise:
        run.at(66.5, Kind.LOSS_ROSE, **asdict(RISE), what=RISE.description)
    return run


def stopped(folder, **options):
    return write_run(folder / "run", history(folder, **options).ended(80, 143, "stopped").sorted())


def call(command, paths, *arguments):
    return CliRunner().invoke(cli, [command, str(paths.root), *arguments])


@pytest.mark.parametrize(
    ("arguments", "step", "skipped"),
    [
        ((), 40, []),
        (("--skip=3",), 40, [44, 45, 46]),
        (("--to=30", "--skip=2"), 30, [44, 45]),
        (("--to=50", "--skip=1"), 50, [51]),
        (("--to=0", "--skip=7-8"), 0, [7, 8]),
    ],
)
def test_the_request_waits_for_the_next_start(tmp_path, arguments, step, skipped):
    paths = stopped(tmp_path)
    result = call("rollback", paths, *arguments)
    assert result.exit_code == 0 and "next start" in result.output
    rollback = rollback_files.read_request(paths).rollback
    assert (rollback.step, list(rollback.skipped)) == (step, skipped)


@pytest.mark.parametrize(
    ("options", "arguments", "message"),
    [
        ({}, ["--to=20"], "the newest checkpoints are of step 30, 40, 50"),
        ({}, ["--skip=35-45"], "has already trained step 35"),
        ({}, ["--skip=9-8"], "give a number of steps"),
        ({}, ["--dismiss", "--to=40"], "--dismiss makes no rollback"),
        ({"rise": False}, [], "name a checkpoint with --to"),
        ({"rise": False}, ["--dismiss"], "nothing to dismiss"),
        ({"uses_steps": False}, [], "`titan` or optimizer.steps"),
    ],
)
def test_bad_requests_are_refused(tmp_path, options, arguments, message):
    paths = stopped(tmp_path, **options)
    result = call("rollback", paths, *arguments)
    assert result.exit_code != 0 and message in result.output
    assert not paths.rollback.exists()


def test_a_dry_run_requests_nothing_and_a_dismissal_withdraws_the_request(tmp_path):
    paths = stopped(tmp_path)
    assert "to the checkpoint of step 40" in call("rollback", paths, "--dry-run").output
    assert not paths.rollback.exists()
    call("rollback", paths)
    assert all("a rollback is pending" in call(command, paths).output for command in ("status", "explain"))
    call("rollback", paths, "--dismiss")
    assert "pending" not in call("status", paths).output
    assert rollback_files.read_request(paths).rollback is None


def test_all_views_show_an_open_rise(tmp_path):
    paths = stopped(tmp_path)
    for command in ("status", "explain", "report"):
        assert "after step 44" in call(command, paths).output, command
    assert "--skip 21" in call("explain", paths).output
    assert 'cause="loss rose"' in call("metrics", paths).output
    call("report", paths, "--html", str(tmp_path / "run.html"))
    assert "after step 44" in (tmp_path / "run.html").read_text()


def test_the_report_has_the_lost_and_the_skipped_steps(tmp_path):
    rollback = asdict(Rollback("r", 40, 44, skip=21, reached=70))
    run = history(tmp_path).at(73, Kind.ROLLBACK_STARTED, **rollback).at(74, Kind.ROLLED_BACK, **rollback, folders=[])
    paths = write_run(tmp_path / "run", run.ended(80, 143, "stopped").sorted())
    assert "30 steps of lost work" in call("report", paths).output
    report = json.loads(call("report", paths, "--json").stdout)
    assert report["rollbacks"][0]["skipped_steps"] == [44, 64]
    assert report["incidents"][0]["outcome"] == "rolled back"


def test_later_checkpoints_are_moved_aside_although_retention_is_off(tmp_path):
    checkpoints = Ledger(history(tmp_path).sorted()).checkpoints.of_training()
    for _ in range(2):  # a successor may repeat it
        assert rollback_files.abandon(checkpoints, 30, "1", tmp_path / "run") == [tmp_path / "abandoned-1"]
    assert sorted(path.name for path in tmp_path.glob("step-*")) == ["step-20", "step-30"]
    assert len(list(tmp_path.glob("abandoned-1/step-[45]0/.metadata"))) == 2


def test_a_return_to_the_start_spares_the_checkpoint_with_which_the_run_has_begun(tmp_path):
    ledger = Ledger(history(tmp_path, rise=False).sorted())
    assert rollbacks.void_from(0, ledger.state, ledger.checkpoints) == 20
