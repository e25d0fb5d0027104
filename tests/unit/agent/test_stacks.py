from __future__ import annotations

import asyncio
import os
import subprocess
import time
from pathlib import Path

import pytest

from slurm_ft.agent import stacks
from slurm_ft.agent.rank_logs import RankLogs
from tests.support.waiting import TIMEOUT, wait_until


async def dump_stacks(paths, program):
    logs = RankLogs()
    await stacks.dump_stacks({pid: logs.of(path) for pid, path in paths.items()}, program)
    logs.release()
    await logs.flush()


def fake_pyspy(folder: Path, script: str) -> str:
    path = folder / "py-spy"
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


def test_stacks_are_appended_to_each_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stacks, "PYSPY_TIMEOUT", TIMEOUT)
    program = fake_pyspy(tmp_path, 'echo "stacks of $3 by $1"')
    logs = {11: tmp_path / "a.log", 12: tmp_path / "b.log"}
    logs[11].write_text("before\n")
    asyncio.run(dump_stacks(logs, program))
    assert logs[11].read_text() == "before\nstacks of 11 by dump\n"
    assert logs[12].read_text() == "stacks of 12 by dump\n"


def test_hung_or_missing_pyspy_is_tolerated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class StartedProcess(subprocess.Popen):
        """Holds the event loop, and with it the timeout, until the program has written its PID."""

        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            wait_until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())

    monkeypatch.setattr(subprocess, "Popen", StartedProcess)
    monkeypatch.setattr("slurm_ft.agent.stacks.PYSPY_TIMEOUT", 2.0)
    program = fake_pyspy(tmp_path, f"echo $$ > {tmp_path}/pid; exec sleep 60")
    began = time.monotonic()
    asyncio.run(dump_stacks({os.getpid(): tmp_path / "a.log"}, program))
    assert time.monotonic() - began < 30
    assert not Path(f"/proc/{(tmp_path / 'pid').read_text().strip()}").exists()
    asyncio.run(dump_stacks({1: tmp_path / "a.log"}, str(tmp_path / "no such program")))
