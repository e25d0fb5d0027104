"""Tests the reading of the ranks' output for the job log."""

import copy

import pytest

from slurm_ft.observe.logs import LogTarget
from slurm_ft.observe.rank_output import BAR_INTERVAL, MAX_LINE_BYTES, OutputPosition, RankOutput, end_of_output
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.processes import open_log

FIRST = LogTarget.parse("0/0")


@pytest.fixture
def paths(tmp_path):
    return RunPaths(tmp_path)


def write(paths, data, attempt=1, replica=0, rank=0):
    with open_log(paths.rank_log(replica, attempt, rank)) as log:
        log.write(data)


def test_all_attempts_are_read_once_also_by_a_successor(paths):
    write(paths, b"earlier job\n")
    output = RankOutput(paths, FIRST, end_of_output(paths, FIRST))
    write(paths, b"killed in mid-line", attempt=2)
    write(paths, b"other rank\n", attempt=2, rank=1)
    write(paths, b"other replica\n", attempt=2, replica=1)
    write(paths, b"\xff\r\n\nhalf", attempt=3)
    assert list(output.poll()) == [b"killed in mid-line\n", b"\xff\n", b"\n"]
    write(paths, b" a line\nend", attempt=3)
    successor = RankOutput(paths, FIRST, copy.deepcopy(output.position))
    assert list(successor.poll(last=True)) == [b"half a line\n", b"end\n"]


def test_progress_bars_get_a_line_now_and_then(paths):
    now = 0.0
    output = RankOutput(paths, FIRST, OutputPosition(), now=lambda: now)
    write(paths, b"\r 1%\r 2%")
    assert list(output.poll()) == [b" 2%\n"]
    write(paths, b"\r 3%\r   \r{'loss': 1}\n\r 4%")
    assert list(output.poll()) == [b"{'loss': 1}\n"]
    now += BAR_INTERVAL
    assert list(output.poll()) == [b" 4%\n"]
    write(paths, b"\n\r eval 1%\x1b[A\n\r eval 2%\x1b[A\n\r eval 3%\x1b[A\r100%\n")
    assert list(output.poll()) == [b" 4%\n", b"100%\n"]


def test_huge_line_is_cut(paths):
    write(paths, b"x" * 1_000_000 + b"\nnext\n")
    note = f" [{1_000_000 - MAX_LINE_BYTES} more bytes: see `slurm-ft logs`]\n".encode()
    assert list(RankOutput(paths, FIRST, OutputPosition()).poll()) == [b"x" * MAX_LINE_BYTES + note, b"next\n"]
