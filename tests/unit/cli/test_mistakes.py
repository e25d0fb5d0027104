"""Common mistakes on the command line get a message that names the remedy."""

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import UsageError
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.program_checks import check_before_queue
from slurm_ft.submit.scripts import prologue
from slurm_ft.util.files import write_json
from tests.support.histories import History, write_run


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("submit --dry-run --nodes 2 -- true", "use --nodes-per-replica"),
        ("submit --dry-run --array=0-3 -- true", "#SBATCH --array"),
        ("run --dry-run --run-dir -- true", "--run-dir has no value"),
        ("submit --dry-run --runs -- true", "--runs has no value"),
    ],
)
def test_wrong_option_is_refused(line, message):
    result = CliRunner().invoke(cli, line)
    assert result.exit_code == 2 and message in result.stderr


@pytest.mark.parametrize(
    "folder", ["$OUT", "$1", "$(mktemp -d)", "runs/`date +%F`", "$OUT $EXTRA", "runs/a $EXTRA", "a --replicas 1 $EXTRA"]
)
def test_run_folder_that_only_the_job_knows_is_accepted(tmp_path, folder):
    script = f"#!/bin/bash\n#SBATCH -N 1\nsource env.sh\nexec slurm-ft run --run-dir {folder} -- true\n"
    (tmp_path / "job.sbatch").write_text(script)
    result = CliRunner().invoke(cli, "submit --dry-run job.sbatch out")
    assert result.exit_code == 0, result.output


def test_missing_job_script_is_refused_but_missing_program_is_not():
    surroundings = prologue.of_job({}, has_setup=False)
    with pytest.raises(UsageError, match="there is no job script"):
        check_before_queue(["trian.sbatch"], surroundings, may_refuse=True)
    (warning,) = check_before_queue(["trian"], surroundings, may_refuse=True)
    assert "there is no program" in warning


@pytest.mark.parametrize("command", ["status", "stop --dry-run", "cancel --dry-run"])
@pytest.mark.parametrize(("run", "warns"), [("4711", True), ("4711_2", False), ("sweep", False)])
def test_array_id_is_said_to_mean_one_task(tmp_path, monkeypatch, command, run, warns):
    events = History().sorted()
    end = Event(t=events[-1].t + 1, kind=Kind.RUN_ENDED, data={"code": 0})
    paths = write_run(tmp_path / "runs" / "sweep", [*events, end])
    write_json(paths.session, {"job_id": "4711", "task": "4711_2"})
    monkeypatch.setattr(SlurmClient, "queue", lambda *_: {})
    result = CliRunner().invoke(cli, f"{command} {run} --runs runs")
    assert result.exit_code == 0, result.output
    assert ("only the run of its task 4711_2" in result.stderr) == warns
