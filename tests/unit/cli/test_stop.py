"""`slurm-ft stop` when the run disappears without an exit code."""

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.control import commands as control
from slurm_ft.observe import liveness
from slurm_ft.slurm.client import JobView, SlurmClient, Unreachable
from slurm_ft.slurm.states import parse_states
from tests.support.histories import History, write_run


def job(*states):
    return JobView("4711", parse_states(states), "None", 1, "node1", 60, 60, 0, True, None)


@pytest.mark.parametrize(
    ("response", "code", "message"),
    [
        (job("CANCELLED"), 0, "was cancelled"),
        (job("CANCELLED", "COMPLETING"), 0, "was cancelled"),
        (job("NODE_FAIL"), 1, "lost its controller"),
        (Unreachable("the request was cancelled"), 1, "lost its controller"),
    ],
)
def test_the_job_state_decides_whether_it_was_cancelled(tmp_path, monkeypatch, response, code, message):
    paths = write_run(tmp_path / "run", History().sorted())
    monkeypatch.setattr(liveness, "is_alive", lambda *_: True)
    monkeypatch.setattr(control, "await_end", lambda *_, **__: None)
    monkeypatch.setattr(SlurmClient, "job", lambda *_: response)
    result = CliRunner().invoke(cli, ["stop", str(paths.root)])
    assert result.exit_code == code and message in result.output
