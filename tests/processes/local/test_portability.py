"""Runs on a conda-forge Python, which lacks pidfd and memfd functions, and on a kernel without pidfd."""

import configparser
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local.head_loss import QUICK, lose_the_head, started
from tests.support import without_pidfd

ROOT = Path(__file__).parents[3]
CONDA_PYTHON = ROOT / ".conda-python/bin/python"
KEPT_STEPS = ROOT / "tests/clusters/slurm/programs/kept_steps.py"


def kill_and_recover(run, python, prefix=()):
    command = (str(python), str(KEPT_STEPS), str(run.folder / "finish"))
    run._begin([*prefix, str(python), *run.argv("--keeper=live", command=command)])
    run.until(Kind.PROGRESSED, 0)
    run.inject(0, "kill")
    run.until(Kind.PROGRESSED, 0, count=2)
    run.wait_until(lambda: re.search(r"from step \d+\n", run.log(0, 2)), what="the line has left the agent")
    os.kill(run.agent(0), signal.SIGKILL)
    run.until(Kind.PROGRESSED, 0, count=3)
    assert run.finished() == 0
    logs = (run.paths.rank_log(0, attempt, 0).read_text() for attempt in (1, 2, 3))
    first, second, third = (int(re.search(r"from step (\d+)", log)[1]) for log in logs)
    assert 0 == first < second < third


@pytest.mark.compares
@pytest.mark.skipif(not CONDA_PYTHON.exists(), reason="scripts/test creates .conda-python where micromamba exists")
def test_kill_and_recover_on_conda_python(run):
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    requirements = setup["options"]["install_requires"].strip().splitlines()
    pip = [CONDA_PYTHON, "-m", "pip", "install", "--quiet", "--constraint", ROOT / "scripts/constraints.txt"]
    subprocess.run([*pip, *requirements], check=True)
    run.environment["PYTHONPATH"] = str(ROOT)
    kill_and_recover(run, CONDA_PYTHON)


def test_ranks_survive_head_failover_without_torchft(run):
    (run.folder / "sitecustomize.py").write_text("import sys; sys.modules['torchft'] = None")  # hides the package
    run.environment["PYTHONPATH"] = str(run.folder)
    run.start_with(QUICK).trains(0)
    assert not run.paths.lighthouse.exists()
    lose_the_head(run)
    run.wait_until(lambda: started(run, 2), "the second head has adopted the agent")
    run.inject(0, "kill")
    run.trains(0, attempt=2)
    run.finish()
    assert run.all_gone()
    assert run.attempts(0) == [(1, ""), (2, "in place")]


@pytest.mark.compares
def test_kill_and_recover_without_pidfd(run):
    kill_and_recover(run, sys.executable, without_pidfd.PREFIX)


HANDLE = """
import signal, subprocess, sys, time
from slurm_ft.util.syscalls import ProcessHandle

code = "import ctypes, threading; threading.Timer(60, int).start(); ctypes.CDLL(None).pthread_exit(0)"
child = subprocess.Popen([sys.executable, "-c", code])
with ProcessHandle(child.pid) as handle:
    while ") Z" not in open(f"/proc/{child.pid}/stat").read():
        time.sleep(0.01)
    assert not handle.wait(0), "only its main thread has exited"
    assert handle.send_signal(signal.SIGKILL)
    assert handle.wait(30)
    assert child.poll() == -signal.SIGKILL
    assert not handle.send_signal(signal.SIGKILL)
"""


@pytest.mark.parametrize("prefix", [(), without_pidfd.PREFIX], ids=["pidfd", "polling"])
def test_process_handle_waits_for_the_last_thread(prefix):
    subprocess.run([*prefix, sys.executable, "-c", HANDLE], check=True, timeout=60)


def test_no_code_uses_names_that_conda_python_lacks():
    missing = re.compile(r"\b(os|signal|fcntl)\.(pidfd_|memfd_|MFD_|P_PIDFD|F_SEAL_|F_(ADD|GET)_SEALS)")
    files = [*ROOT.glob("slurm_ft/**/*.py"), *ROOT.glob("tests/**/*.py"), *ROOT.glob("scripts/**/*")]
    assert [file for file in files if file.is_file() and missing.search(file.read_text(errors="replace"))] == []
