"""What a submission does to the run folder."""

import pytest

from slurm_ft.control.commands import stop
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.commands import CommandResult, Commands
from slurm_ft.submit.submitted_run import reserve_run_folder


@pytest.mark.parametrize(
    ("jobs", "state", "stays"),
    [
        (["4711"], "PENDING", True),
        (["4711"], "RUNNING", True),
        (["4711"], "CANCELLED", False),
        (["L1"], "RUNNING", False),
        ([], "RUNNING", False),
    ],
)
def test_a_stop_request_stays_only_for_a_job_in_the_queue(tmp_path, monkeypatch, jobs, state, stays):
    queue = CommandResult(0, f"4711|4711|{state}|0|N/A|None|\n", "")
    monkeypatch.setattr(Commands, "execute", lambda *_, **__: queue)
    paths = RunPaths(tmp_path / "run")
    stop(paths, jobs)
    with reserve_run_folder(str(paths.root)):
        assert paths.stop.exists() == stays
