"""Checks with a real bash whether the time limit warning kills the batch script."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from slurm_ft.core.spec import Policy
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit import time_limit
from slurm_ft.submit.time_limit import warning_would_kill
from slurm_ft.util.procfs import catches_signal
from tests.support.waiting import wait_until
from tests.unit.submit.job_views import view

JOB = {"SLURM_JOB_ID": "7"}


@pytest.mark.parametrize(
    ("script", "kills"),
    [
        ("sleep 30; true", True),
        ("trap : USR2; sleep 30; true", False),
        ("trap '' USR2; sleep 30; true", False),
        ("exec sleep 30", False),
    ],
    ids=["plain", "trap", "ignored", "exec"],
)
def test_warning_kills_a_batch_script_without_exec_or_trap(tmp_path: Path, script: str, kills: bool) -> None:
    file = tmp_path / "slurm_script"
    file.write_text(f"touch {tmp_path}/begun; {script}\n")
    shell = subprocess.Popen(["bash", str(file)], start_new_session=True)
    try:
        wait_until((tmp_path / "begun").exists)
        wait_until(lambda: warning_would_kill(JOB, parent=shell.pid) is kills, 5)
        assert not warning_would_kill({}, parent=shell.pid)
        assert not warning_would_kill(JOB | {"SLURM_STEP_ID": "0"}, parent=shell.pid)
        if kills:  # confirm the prediction
            os.kill(shell.pid, signal.SIGUSR2)
            assert shell.wait(10) == -signal.SIGUSR2
    finally:
        with contextlib.suppress(ProcessLookupError):  # it may have died before it had started its child
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()


def test_documented_trap_forwards_the_warning_and_keeps_the_exit_code(tmp_path: Path) -> None:
    """A trap runs only while bash waits, not while a child runs in the foreground."""
    page = (Path(__file__).parents[3] / "docs" / "jobs.md").read_text()
    lines = page[page.index("    slurm-ft run -- python train.py &\n") : page.index("    exit $code\n")].splitlines()
    child = (
        "import signal, time; h = lambda *_: (time.sleep(0.2), exit(75)); signal.signal(signal.SIGUSR2, h); "
        f"open('{tmp_path}/begun', 'w'); time.sleep(30)"
    )
    text = "\n".join(line.strip() for line in lines).replace("slurm-ft run -- python train.py", f'python3 -c "{child}"')
    shell = subprocess.Popen(["bash", "-c", f"{text}\nexit $code"], stdout=subprocess.PIPE, start_new_session=True)
    try:
        wait_until((tmp_path / "begun").exists)
        wait_until(lambda: catches_signal(shell.pid, signal.SIGUSR2))  # the trap follows the start of the child
        os.kill(shell.pid, signal.SIGUSR2)
        out, _ = shell.communicate(timeout=10)
        assert (out, shell.returncode) == (b"slurm-ft exited with 75\n", 75)
    finally:
        if shell.poll() is None:
            os.killpg(shell.pid, signal.SIGKILL)
            shell.communicate()


@pytest.mark.parametrize(("time_left", "waits"), [(115, [55]), (50, []), (3600, [])])
def test_stopped_run_waits_only_for_a_signal_that_is_near(monkeypatch, time_left, waits):
    slept = []
    monkeypatch.setattr(SlurmClient, "job", lambda self, job: view(time_left))
    monkeypatch.setattr(time_limit, "time", SimpleNamespace(sleep=slept.append))
    handler = signal.getsignal(signal.SIGUSR1)
    time_limit.outlast_signal(Policy(), "7", {"SLURM_FT_SIGNAL": "B:USR1@60"})
    signal.signal(signal.SIGUSR1, handler)
    assert slept == waits
