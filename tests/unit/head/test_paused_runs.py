"""Which later job may continue a training that a callback has stopped."""

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.head.skipping import skip_reason
from slurm_ft.run_folder import job_record
from slurm_ft.run_folder.event_log import EventLog
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.submission import read_submission
from tests.unit.train.fake_run import FakeRun


def ended_run(folder, monkeypatch, code, reason=Reason.OTHER):
    run = FakeRun(folder, monkeypatch)
    run.submit()
    log = EventLog(run.paths.events)
    log.append(Event(1.0, Kind.RUN_STARTED, None, {"job_id": "1"}))
    log.append(Event(2.0, Kind.RUN_ENDED, None, {"code": code, "why": "", "reason_code": reason}))
    log.close()
    run.paths.paused.touch()
    return run


@pytest.mark.parametrize(("reason", "turn"), [(Reason.OTHER, 2), (Reason.NODES_LOST, 1)])
def test_requeue_for_lost_nodes_is_only_a_restart(tmp_path, monkeypatch, reason, turn):
    run = ended_run(tmp_path, monkeypatch, 75, reason)
    run.submit(after=75, job_id="1", requeues=1)
    assert read_submission(run.paths).turn == turn
    assert not run.paths.paused.exists()


def test_requeue_by_slurm_after_the_death_of_the_only_node_is_only_a_restart(tmp_path, monkeypatch):
    run = FakeRun(tmp_path, monkeypatch)
    run.submit()
    run.submit(after=None, job_id="1", requeues=1)
    assert read_submission(run.paths).turn == 1


@pytest.mark.parametrize("code", [0, 93])
@pytest.mark.parametrize("later_run", ["", "run.2", "finetune"])
def test_requeued_job_starts_a_paused_run_unless_its_script_has_gone_on(tmp_path, monkeypatch, code, later_run):
    paths = ended_run(tmp_path, monkeypatch, code).paths
    environ = {"SLURM_JOB_ID": "1", "SLURM_RESTART_COUNT": "1", "XDG_STATE_HOME": str(tmp_path)}
    job_record.add_run(paths.root, environ)
    later = RunPaths(tmp_path / later_run)
    if later_run == "run.2":
        later.create()
        later.session.touch()
    elif later_run:
        job_record.add_run(later.root, environ)
    assert bool(skip_reason(paths, environ)) == bool(later_run)
