from __future__ import annotations

import asyncio
import os
import subprocess
import time
from pathlib import Path

import pytest

from slurm_ft.agent import positions
from slurm_ft.agent.rank_logs import RankLogs
from tests.support.waiting import TIMEOUT, wait_until


async def dump_stacks(paths, program):
    logs = RankLogs()
    await positions.dump_stacks({pid: logs.of(path) for pid, path in paths.items()}, program)
    logs.release()
    await logs.flush()


def fake_pyspy(folder: Path, script: str) -> str:
    path = folder / "py-spy"
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


def test_stacks_are_appended_to_each_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(positions, "PYSPY_TIMEOUT", TIMEOUT)
    program = fake_pyspy(tmp_path, 'echo "stacks of $3 by $1"')
    logs = {11: tmp_path / "a.log", 12: tmp_path / "b.log"}
    logs[11].write_text("before\n")
    asyncio.run(dump_stacks(logs, program))
    assert logs[11].read_text() == "before\nstacks of 11 by dump\n"
    assert logs[12].read_text() == "stacks of 12 by dump\n"


def test_the_command_line_stays_out_of_the_log(tmp_path, monkeypatch):
    monkeypatch.setattr(positions, "PYSPY_TIMEOUT", TIMEOUT)
    stack = 'Python v3.13.0 (/usr/bin/python)\n\nThread 11 (idle): "MainThread"\n    main (train.py:3)\n'
    (tmp_path / "output").write_text(f"Process 11: python -c 'main()\nkey = 1234' --api-key 5678\n{stack}")
    asyncio.run(dump_stacks({11: tmp_path / "a.log"}, fake_pyspy(tmp_path, f"cat {tmp_path}/output")))
    assert (tmp_path / "a.log").read_text() == f"Process 11: py-spy\n{stack}"


def test_hung_or_missing_pyspy_is_tolerated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class StartedProcess(subprocess.Popen):
        """Holds the event loop, and with it the timeout, until the program has written its PID."""

        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            wait_until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())

    monkeypatch.setattr(subprocess, "Popen", StartedProcess)
    monkeypatch.setattr("slurm_ft.agent.positions.PYSPY_TIMEOUT", 2.0)
    program = fake_pyspy(tmp_path, f"echo $$ > {tmp_path}/pid; exec sleep 60")
    began = time.monotonic()
    asyncio.run(dump_stacks({os.getpid(): tmp_path / "a.log"}, program))
    assert time.monotonic() - began < 30
    assert not Path(f"/proc/{(tmp_path / 'pid').read_text().strip()}").exists()
    asyncio.run(dump_stacks({1: tmp_path / "a.log"}, str(tmp_path / "no such program")))


def worker(state, *frames):
    header = f"Process 12: DataLoader worker in state {state}\n"
    stack = "".join(f'  File "{file}", line 3 in {function}\n' for file, function in frames)
    return header + (f"Current thread 0x01 (most recent call first):\n{stack}" if frames else "")


LOOP = "/env/site-packages/torch/utils/data/_utils/worker.py", "_worker_loop"
IDLE = worker(
    "S", ("/lib/python3.11/selectors.py", "select"), ("/lib/python3.11/multiprocessing/queues.py", "get"), LOOP
)
READS = worker("S", ("/lib/python3.11/socket.py", "recv"), ("/home/me/data.py", "__getitem__"), LOOP)


@pytest.mark.parametrize(
    ("dump", "expected"),
    [
        (IDLE + READS + worker("S"), "with a worker in recv (socket.py:3) from data.py:3"),
        (READS + READS, "with 2 workers in recv (socket.py:3) from data.py:3"),
        (IDLE + worker("D"), "with a worker blocked in the kernel, as by a file system"),
        (IDLE + worker("R", ("/home/me/logger.py", "upload")), "whose workers are idle"),
        (worker("S"), "whose workers have written no stacks"),
        ("", "which has no worker left"),
    ],
)
def test_workers_that_are_not_idle_are_described(dump, expected):
    assert positions.describe_workers(dump) == expected
