"""The exit code of a run whose folder was too full to log its end."""

import io
from contextlib import closing
from pathlib import Path

import pytest

from slurm_ft import env
from slurm_ft.api.run import Run
from slurm_ft.core.events import Kind
from slurm_ft.errors import Permanent
from slurm_ft.head.skipping import skip_reason
from slurm_ft.observe import following, liveness, runs
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder import lease, outcome
from slurm_ft.run_folder.event_log import log_size, read
from slurm_ft.run_folder.paths import RunPaths
from tests.support.histories import healed_run, write_run


def unlogged_run(folder: Path, code: int, job_id: str = "") -> RunPaths:
    """Returns a run whose event log lacks its end, and whose lease was released by its own job or by `job_id`."""
    history = [event for event in healed_run() if event.kind is not Kind.RUN_ENDED]
    paths = write_run(folder / "run", history)
    started = next(event for event in read(paths.events) if event.kind is Kind.RUN_STARTED)
    with closing(lease.acquire(paths.lease, "node0", job_id or started.data["job_id"])) as held:
        held.release(code)
    return paths


@pytest.fixture
def full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcome, "is_full", lambda paths: True)
    monkeypatch.setattr(liveness, "STALE_SECONDS", -1.0)


def test_finished_run_succeeds_with_one_warning(tmp_path: Path, full: None) -> None:
    paths = unlogged_run(tmp_path, 0)
    assert following.follow(paths, io.StringIO(), False, lambda: True) == 0
    (warning,) = [line for line in exit_summary(paths, 0) if line.startswith("warning: ")]
    assert "has finished" in warning and "is full" in warning
    with pytest.warns(RuntimeWarning, match="is full"):
        assert Run(paths.root).result().status.state() == "DONE:0"


def test_finished_run_stays_finished_once_there_is_room(tmp_path: Path) -> None:
    paths = unlogged_run(tmp_path, 0)
    assert runs.read(paths, 0.0).status.ended == 0
    skip = skip_reason(paths, {env.CHAIN: "2"})
    assert skip is not None and skip.code == 0


def test_failed_run_keeps_its_exit_code(tmp_path: Path, full: None) -> None:
    paths = unlogged_run(tmp_path, Permanent.exit_code)
    with pytest.raises(Permanent, match="is full"):
        Run(paths.root).result()


def test_crashed_head_is_not_taken_for_a_full_disk(tmp_path: Path) -> None:
    assert outcome.exit_code(unlogged_run(tmp_path, 1)) is None


def test_success_counts_only_for_its_own_job(tmp_path: Path) -> None:
    assert outcome.exit_code(unlogged_run(tmp_path / "a", 0, job_id="another")) is None
    paths = unlogged_run(tmp_path / "b", 0)
    assert outcome.exit_code(paths, since=log_size(paths.events)) is None
