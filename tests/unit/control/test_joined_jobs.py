"""`stop`, `cancel` and `leave` for a run that further jobs have joined."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.control import commands as control
from slurm_ft.core.events import Kind
from slurm_ft.slurm.commands import CommandResult, Commands
from tests.support.histories import write_run
from tests.support.joined_world import JoinedWorld

REQUEUED = "4712|4712|PENDING|1|N/A|Priority|\n"


@pytest.fixture(autouse=True)
def slurm(monkeypatch):
    """squeue prints `queue`, and scancel adds to `cancelled`. The head holds its lease while `has_head`."""
    slurm = SimpleNamespace(queue="", cancelled=[], has_head=True)

    def execute(self, program, *arguments, **_):
        if program == "scancel":
            slurm.cancelled.append(arguments[-1])
            slurm.queue = ""
        return CommandResult(0, slurm.queue, "")

    monkeypatch.setattr(Commands, "execute", execute)
    monkeypatch.setattr("slurm_ft.observe.liveness.is_held", lambda *_: slurm.has_head)
    return slurm


@pytest.fixture
def world():
    """Job 4712 has left at its time limit, and task 4800_1 has taken over its replica."""
    world = JoinedWorld()
    world.offer("4712", "extra0")
    world.heal(2)
    world.train(1)
    world.leave("4712", 2)
    world.offer("4801", "other0", task="4800_1")
    world.heal(2)
    world.train(1)
    return world


def invoke(*arguments):
    return CliRunner().invoke(cli, list(map(str, arguments)), catch_exceptions=False)


@pytest.mark.parametrize(
    ("queue", "waiting"),
    [
        pytest.param(REQUEUED, ["4712"], id="requeued"),
        pytest.param("4712|4712|COMPLETING|1|N/A|None|\n", ["4712"], id="being requeued"),
        pytest.param("4712|4712|RUNNING|0|N/A|None|\n", [], id="its script goes on"),
        pytest.param("4712|4712|PENDING|0|N/A|None|\n", [], id="reused ID"),
        pytest.param("4712|4712|CANCELLED|1|N/A|None|\n", [], id="cancelled"),
    ],
)
def test_cancel_ends_the_head_first_and_then_the_joined_jobs(tmp_path, slurm, world, queue, waiting):
    slurm.queue = queue
    assert invoke("cancel", write_run(tmp_path / "run", world.recorded).root).exit_code == 0
    assert slurm.cancelled == ["4711", "4800_1", *waiting]


@pytest.mark.parametrize(("state", "submitted"), [("PENDING", ["4900"]), ("RUNNING", ["4900"]), ("FAILED", [])])
def test_cancel_ends_the_job_of_replenish_before_it_has_joined(tmp_path, slurm, world, state, submitted):
    world.take(Kind.JOB_SUBMITTED, job_id="4900", nodes=1)
    slurm.queue = f"4900|4900|{state}|0|N/A|None|\n"
    invoke("cancel", write_run(tmp_path / "run", world.recorded).root)
    assert slurm.cancelled == ["4711", "4800_1", *submitted]


def test_stop_cancels_only_the_job_that_waits(tmp_path, slurm, world):
    paths = write_run(tmp_path / "run", world.recorded)
    slurm.queue = REQUEUED
    assert invoke("stop", paths.root, "--dry-run").output.splitlines() == ["scancel 4712", f"touch {paths.stop}"]
    invoke("stop", paths.root, "--no-wait")
    assert slurm.cancelled == ["4712"] and paths.stop.exists()


def test_stop_cancels_a_job_that_has_requeued_itself_during_the_wait(tmp_path, slurm, world, monkeypatch):
    def await_end(*_, **__):
        slurm.queue = REQUEUED
        return 143

    monkeypatch.setattr(control, "await_end", await_end)
    invoke("stop", write_run(tmp_path / "run", world.recorded).root)
    assert slurm.cancelled == ["4712"]


@pytest.mark.parametrize("command", ["stop", "cancel"])
def test_a_waiting_job_is_also_cancelled_after_the_end_of_the_run(tmp_path, slurm, world, command):
    world.finish()
    slurm.has_head = False
    slurm.queue = REQUEUED
    assert "has already ended" in invoke(command, write_run(tmp_path / "run", world.recorded).root).output
    assert slurm.cancelled == ["4712"]


def test_leave_without_a_wait_only_writes_the_request(tmp_path, world):
    paths = write_run(tmp_path / "run", world.recorded)
    assert invoke("leave", paths.root, "4800_1", "--no-wait").exit_code == 0
    assert list(paths.control.iterdir()) == [paths.leave_request("stay-4801")]


@pytest.mark.parametrize(
    ("answer", "code", "message"),
    [
        (lambda world: world.leave("4801", 2), 0, "job 4800_1 has left"),
        (lambda world: world.lose("4801", 2), 1, "job 4800_1 was lost before it could leave"),
        (JoinedWorld.finish, 0, "job 4800_1 ends with the run, which has ended with exit code 0"),
    ],
)
def test_leave_waits_for_the_outcome(tmp_path, world, monkeypatch, answer, code, message):
    paths = write_run(tmp_path / "run", world.recorded)

    def request_leave(*_):
        answer(world)
        write_run(paths.root, world.recorded)

    monkeypatch.setattr(control, "request_leave", request_leave)
    result = invoke("leave", paths.root, "4800_1")
    assert result.exit_code == code and message in result.output


@pytest.mark.parametrize(
    ("job", "has_head", "code", "error", "hint"),
    [
        ("4711", True, 2, "job 4711 has the head of run", "`slurm-ft stop`"),
        ("4999", True, 2, "job 4999 has not joined", "its joined jobs are: 4800_1"),
        ("4712", True, 1, "job 4712 is not in run run: its state is LEFT", "`scancel 4712`"),
        ("4800_1", False, 1, "has no live controller", "`scancel 4800_1`"),
    ],
)
def test_leave_refuses_a_job_that_cannot_leave(tmp_path, slurm, world, job, has_head, code, error, hint):
    paths = write_run(tmp_path / "run", world.recorded)
    slurm.has_head = has_head
    result = invoke("leave", paths.root, job)
    assert result.exit_code == code and error in result.output and hint in result.output
    assert list(paths.control.iterdir()) == []


def test_leave_says_if_it_knows_no_run_of_the_job(tmp_path):
    result = invoke("leave", "4999", "--runs", tmp_path)
    assert result.exit_code == 2 and "no run is known for job 4999" in result.output
