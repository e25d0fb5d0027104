from __future__ import annotations

import json
from pathlib import Path

from slurm_ft.run_folder.postmortem import MAX_MESSAGE_LENGTH, TAIL_BYTES, read_error, tail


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
