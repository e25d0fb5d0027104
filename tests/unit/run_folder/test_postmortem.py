from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft import env
from slurm_ft.core.known_errors import classify
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import MAX_MESSAGE_LENGTH, TAIL_BYTES, read_error, read_rank_failure, tail
from tests.support.rocm_messages import ECC_RESET, HANG_RESET, PAGE_FAULT, POISON, faulting_program


def test_tail_returns_the_last_lines_of_a_binary_log(tmp_path: Path) -> None:
    log = tmp_path / "0.log"
    log.write_bytes(b"x" * 100_000 + b"\xff\n" + b"".join(b"line %d\n" % number for number in range(100)))
    assert tail(log).splitlines() == [f"line {number}" for number in range(80, 100)]
    assert tail(tmp_path / "none") == ""


def test_huge_message_is_truncated_and_leaves_room_for_the_frames(tmp_path: Path) -> None:
    text = "cannot parse \udcff" + "record\n" * 100_000 + "at the end"
    stack = f'Traceback (most recent call last):\n  File "train.py", line 7\nlib.ParseError: {text}\n'
    error = {"message": {"message": f"ParseError: {text}", "extraInfo": {"py_callstack": stack}}}
    (tmp_path / "e.json").write_text(json.dumps(error))
    message, traceback = read_error(tmp_path / "e.json")
    assert len(message) == MAX_MESSAGE_LENGTH
    assert message.startswith("ParseError: cannot parse ?") and message.endswith("at the end")
    assert len(traceback) <= TAIL_BYTES and 'File "train.py", line 7' in traceback


def test_error_file_may_have_invalid_utf8_and_odd_fields(tmp_path: Path) -> None:
    (tmp_path / "e.json").write_bytes(b'{"message": {"message": "bad \xff", "extraInfo": "text"}}')
    assert read_error(tmp_path / "e.json") == ("bad \ufffd", "")


def test_tail_has_only_the_last_state_of_a_progress_bar(tmp_path):
    (tmp_path / "log").write_bytes(b"start\r\n\r1/9\r2/9\r3/9\r")
    assert tail(tmp_path / "log") == "start\n3/9"


def abort_output(line):
    argv = [sys.executable, "-S", "-c", faulting_program(line)]
    return subprocess.run(argv, env=env.PROGRAM_DEFAULTS, capture_output=True, text=True).stderr


def failure_with(folder, output, exception=""):
    paths = RunPaths(folder)
    paths.rank_log(0, 1, 0).parent.mkdir(parents=True)
    paths.rank_log(0, 1, 0).write_text(output)
    if exception:
        error = {"message": exception, "extraInfo": {"py_callstack": exception}}
        paths.error(0, 1, 0).parent.mkdir()
        paths.error(0, 1, 0).write_text(json.dumps({"message": error}))
    what, traceback = read_rank_failure(paths, 0, 1, 0)
    return {"what": what, "traceback": traceback}


@pytest.mark.parametrize(("line", "cause"), [(ECC_RESET, "gpu"), (POISON, "gpu"), (PAGE_FAULT, ""), (HANG_RESET, "")])
def test_abort_by_rocr_is_reported_with_its_cause_and_the_innermost_frames(tmp_path, line, cause):
    modules = f"\nExtension modules: {'torch._C, ' * 500}(total: 500)\n"
    failure = failure_with(tmp_path, f"\r3/9{abort_output(line)}{modules}")
    assert classify(failure) == cause
    assert line in failure["traceback"]
    assert "in launch_kernel" in failure["traceback"]


@pytest.mark.parametrize("exception", ["", "ProcessExitedException: process 1 terminated with signal SIGABRT"])
def test_ecc_error_is_found_behind_the_output_of_a_wrapper_or_a_parent(tmp_path, exception):
    assert classify(failure_with(tmp_path, abort_output(POISON) + "cleaning up\n" * 1000, exception)) == "gpu"


def test_quoted_ecc_error_does_not_excuse_an_exception(tmp_path):
    assert classify(failure_with(tmp_path, f"the last job ended with {ECC_RESET}\n", "KeyError: 'labels'")) == ""
