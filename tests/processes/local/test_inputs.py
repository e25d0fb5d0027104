"""Unusual commands, run folders and damaged files, and the resulting exit codes."""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
from unittest import mock

import pytest
from click.testing import CliRunner, Result

from slurm_ft.cli import cli
from slurm_ft.core.events import Kind
from slurm_ft.util.files import write_json
from tests.processes.local.running import CRASHES, PYTHON, Run

SHOW = "import os, sys; print(sys.argv[1:]); print(os.environ['NOTE'])"


def output_of(run: Run, *arguments: str) -> str:
    """Returns the stdout and stderr of a command."""
    out = run.call(*arguments)
    return out.stdout + out.stderr


def invoke(run: Run, *arguments: str) -> Result:
    """Runs a command that starts no run in this process, which saves its imports."""
    with mock.patch.dict(os.environ, run.environment, clear=True), contextlib.chdir(run.folder):
        return CliRunner().invoke(cli, arguments, prog_name="slurm-ft", catch_exceptions=False)


def refusal(run: Run, *arguments: str) -> str:
    """Returns the message with which `slurm-ft run` refuses these arguments."""
    result = invoke(run, "run", *arguments)
    assert result.exit_code == 2, result.output
    return result.stderr


def local_refusal(run: Run, *arguments: str) -> str:
    return refusal(run, "--cluster=local", f"--run-dir={run.paths.root}", *arguments)


# --- commands ----------------------------------------------------------------------------------------------------


def test_special_characters_reach_the_program_unchanged(run: Run) -> None:
    arguments = ["it's 50% done", "$HOME", "`id`", "a;b", "", "*", 'say "no"', "--dry-run", "-h"]
    run.start("--env", "NOTE=$HOME's = (v2)", command=(PYTHON, "-c", SHOW, *arguments))
    assert run.ended()[0] == 0
    assert run.log(0, 1) == f"{arguments}\n$HOME's = (v2)\n"


def test_each_rank_gets_its_distributed_variables(run: Run) -> None:
    names = "RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE REPLICA_GROUP_ID NUM_REPLICA_GROUPS MASTER_ADDR MASTER_PORT"
    script = f"for name in {names} SLURM_FT_ATTEMPT; do eval echo $name=\\$$name; done"
    run.start("--replicas=2", "--nodes-per-replica=2", "--ranks-per-node=2", command=("sh", "-c", script))
    assert run.ended()[0] == 0
    seen = {}
    for replica in (0, 1):
        for rank in range(4):
            seen[replica, rank] = dict(line.split("=") for line in run.log(replica, 1, rank).splitlines())
    for (replica, rank), environ in seen.items():
        expected = {"RANK": rank, "LOCAL_RANK": rank % 2, "WORLD_SIZE": 4, "LOCAL_WORLD_SIZE": 2,
                    "REPLICA_GROUP_ID": replica, "NUM_REPLICA_GROUPS": 2, "SLURM_FT_ATTEMPT": 1}  # fmt: skip
        assert environ.items() >= {name: str(value) for name, value in expected.items()}.items()
    ports = [{seen[replica, rank]["MASTER_PORT"] for rank in range(4)} for replica in (0, 1)]
    assert [len(port) for port in ports] == [1, 1]
    assert ports[0] != ports[1]


def test_program_started_by_a_shell_through_the_bootstrap_reports_its_traceback(run: Run) -> None:
    script = f'exec {PYTHON} "$SLURM_FT_BOOTSTRAP" -c "1 / 0"'
    run.start("--restarts-in-place=0", "--restarts-by-step=0", command=("sh", "-c", script))
    assert run.ended()[0] == 93
    assert run.until(Kind.RANK_FAILED).data["traceback"].endswith("ZeroDivisionError: division by zero\n")


@pytest.mark.long
def test_a_program_that_always_crashes_ends_with_93_and_its_traceback_is_shown(run: Run) -> None:
    run.program.write_text(CRASHES)
    run.start("--restarts-in-place=1", "--restarts-by-step=0")
    assert run.ended()[0] == 93
    assert [number for number, _ in run.attempts(0)] == [1, 2]
    failed = run.until(Kind.RANK_FAILED).data
    assert failed["what"] == "rank 0 exited with code 1: ValueError: no such data: corpus"
    for command in ("explain", "report"):
        output = output_of(run, command, str(run.paths.root))
        assert "ValueError: no such data: corpus" in output, command
        assert "train it's.py" in output, command


def test_fatal_signal_before_any_progress_exits_with_93(run: Run) -> None:
    run.start("--restarts-in-place=0", "--restarts-by-step=0", command=("sh", "-c", "kill -SEGV $$"))
    assert run.ended()[0] == 93
    assert run.until(Kind.RUN_ENDED).data["code"] == 93


def test_fatal_failure_after_progress_exits_with_1(run: Run) -> None:
    run.start("--restarts-in-place=0", "--restarts-by-step=0")
    run.trains(0)
    run.inject(0, "exit:5")
    assert run.ended()[0] == 1


def test_missing_program_is_rejected(run: Run) -> None:
    run.start(command=("no-such-trainer", "x"))
    code, output = run.ended()
    assert code == 2
    assert output.startswith("error: there is no program `no-such-trainer` here\nhint: ")
    output = local_refusal(run, "--", PYTHON, "no such script.py")
    assert output.splitlines()[0] == "error: there is no script `no such script.py`"
    assert not run.paths.root.exists()


def test_program_missing_from_the_ranks_path(run: Run) -> None:
    run.start("--restarts-in-place=0", "--restarts-by-step=0", "--env", "PATH=/nowhere", command=("sleep", "1"))
    assert run.ended()[0] == 93
    assert "cannot start `sleep`: No such file or directory" in run.log(0, 1)
    assert "exited with code 127" in run.until(Kind.RANK_FAILED).data["what"]


def test_all_invalid_options_are_reported_together(run: Run) -> None:
    options = ("--replicas=0", "--ranks-per-node=0", "--spares=-1", "--min-replicas=3", "--name=a b")
    output = local_refusal(run, *options, "--", PYTHON, str(run.program))
    for phrase in ("--replicas is 0", "--ranks-per-node is 0", "--spares is -1", "--min-replicas is 3", "`a b`"):
        assert phrase in output
    assert not run.paths.root.exists()


def test_no_command_and_an_unknown_option(run: Run) -> None:
    assert "there is no command to run" in local_refusal(run)
    assert "--replicas" in local_refusal(run, "--replica=2", "--", "true")


def test_without_slurm_and_without_cluster_local(run: Run) -> None:
    output = refusal(run, "--", "true")
    assert "no Slurm allocation" in output
    assert "--cluster local" in output


def test_a_dry_run_shows_the_argv_and_touches_nothing(run: Run) -> None:
    out = invoke(run, *run.argv("--dry-run", "--replicas=2")[1:])
    assert out.exit_code == 0
    assert out.stdout.count("slurm_ft.agent.main") == 2
    assert not run.paths.root.exists()


# --- the run folder ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["file/run", "/proc/self/run", "/dev/null/run"])
def test_run_folder_that_cannot_be_created(run: Run, path: str) -> None:
    (run.folder / "file").write_text("mine")
    output = refusal(run, "--cluster=local", f"--run-dir={path}", "--", "true")
    assert re.match(r"error: the run folder `.*run` cannot be written: .+\nhint: .*--run-dir", output)
    assert (run.folder / "file").read_text() == "mine"


def test_second_head_on_the_same_folder_is_rejected(run: Run) -> None:
    run.start()
    pid = run.trains(0)
    events = run.paths.events.stat().st_ino
    first = run.head
    second = run.start().ended()
    run._heads.pop()
    assert second[0] == 2
    assert f"is already supervised by process {first.pid}" in second[1]
    assert "hint: inspect it with `slurm-ft status`" in second[1]
    assert run.trains(0) == pid
    assert run.paths.events.stat().st_ino == events
    assert run.finished() == 0
    assert len(run.events(Kind.RUN_STARTED)) == 1


def test_folder_stays_locked_while_the_controller_outlives_its_head(run: Run) -> None:
    run.start(command=(PYTHON, str(run.program), "stubborn"))
    run.trains(0)
    run.head.kill()
    run.head.wait()
    code, output = run.start(command=(PYTHON, str(run.program), "stubborn")).ended()
    assert code == 2
    assert "is already supervised" in output
    os.kill(run.trains(0), 9)
    run.all_gone()


def test_run_names_its_folder_writes_nowhere_else_and_keeps_other_runs_out(run: Run) -> None:
    home = run.folder / "home"
    home.mkdir()
    run.environment |= {"HOME": str(home), "TMPDIR": str(home)}
    head = run.start(command=("true",)).completed()
    assert (head.returncode, head.stdout) == (0, "")
    assert run.until(Kind.RUN_ENDED).data["code"] == 0
    assert f"run folder: {run.paths.root}" in head.stderr

    assert list(home.iterdir()) == []
    assert {path.name for path in run.folder.iterdir()} == {"home", run.paths.root.name, run.program.name}

    before = {path: path.read_bytes() for path in run.paths.root.rglob("*") if path.is_file()}
    code, output = run.start(command=("false",)).ended()
    assert code == 2
    assert "holds another run" in output
    assert {path: path.read_bytes() for path in run.paths.root.rglob("*") if path.is_file()} == before


@pytest.mark.parametrize("damage", ["", "{", "[]", '{"schema": 1, "nmae": "x"}', '{"schema": 99}'])
def test_damaged_run_json_gives_an_error_without_a_traceback(run: Run, damage: str) -> None:
    run.paths.create()
    run.paths.spec.write_text(damage)
    output = local_refusal(run, "--", "true")
    assert output.startswith("error: ")
    assert "Traceback" not in output
    assert run.paths.spec.read_text() == damage


def test_run_resumes_in_a_damaged_folder_without_overwriting(run: Run) -> None:
    script = ("sh", "-c", "echo attempt $SLURM_FT_ATTEMPT")
    run.start(command=script)
    assert run.ended()[0] == 0
    run.paths.state.write_text('{"half": ')
    with run.paths.events.open("a") as file:
        file.write('{"t":1795996111.54,"event":"rank_fai')
    before = run.paths.events.read_bytes()
    host, port = run.paths.endpoint.read_text().removeprefix("tcp://").split(":")
    with socket.socket() as other_socket:  # another process now has the controller's port
        other_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other_socket.bind((host, int(port)))
        other_socket.listen()
        run.start(command=script)
        assert run.ended()[0] == 0
    assert run.paths.events.read_bytes().startswith(before)
    assert not run.paths.endpoint.read_text().endswith(f":{port}")
    assert run.state()["ended"] == 0
    assert [run.log(0, attempt) for attempt in (1, 2)] == ["attempt 1\n", "attempt 2\n"]
    assert [event.data["step"] for event in run.events(Kind.STEP_LAUNCHED)] == [1, 2]
    assert len({event.data["session"] for event in run.events(Kind.RUN_STARTED)}) == 2


def check_damaged_state_json_is_ignored_and_replaced(run: Run, damage: bytes) -> None:
    run.wait_until(run.paths.state.exists)
    run.paths.state.write_bytes(damage)
    out = run.call("status", str(run.paths.root), "--json")
    assert out.returncode == 0, out.stderr
    assert json.loads(out.stdout)
    run.wait_until(lambda: run.paths.state.read_bytes() != damage)
    run.wait_until(lambda: run.state()["replicas"][0]["state"] == "TRAINING")


def check_malformed_requests_are_logged_and_removed(run: Run) -> None:
    requests = ("{", "[]", '{"id": "x"}', '{"id":"x","replica":"y","kind":"kill"}')
    for number, text in enumerate(requests):
        (run.paths.control / f"{number}.json").write_text(text)

    def complaints() -> int:
        """Counts the notes, except those about a slow disk."""
        return sum("waited in memory" not in event.data["text"] for event in run.events(Kind.NOTE))

    run.wait_until(lambda: complaints() == len(requests))
    run.wait_until(lambda: not list(run.paths.control.iterdir()), what="the requests are removed")
    write_json(run.paths.control / "e.json", {"id": "x", "replica": 9, "kind": "kill"})  # never visible while empty
    assert run.until(Kind.INJECTED).data["error"] == "there is no replica 9"


def test_live_run_survives_malformed_requests_and_a_damaged_state_json(run: Run) -> None:
    run.start()
    run.trains(0)
    check_malformed_requests_are_logged_and_removed(run)
    for damage in (b'{"half": ', b"\xff\xfe\0"):
        check_damaged_state_json_is_ignored_and_replaced(run, damage)
    assert run.finished() == 0
