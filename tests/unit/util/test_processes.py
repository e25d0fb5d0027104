"""Tests the helpers for child processes."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.parametrize(("soft", "agents", "allowed"), [(1024, 4000, 4096), (1024, 500, 2256), (1024, 8, 1024)])
def test_open_file_limit_scales_with_agents(soft: int, agents: int, allowed: int) -> None:
    program = f"""
import resource
from slurm_ft.util.processes import raise_open_file_limit
resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, 4096))
raise_open_file_limit({agents})
print(*resource.getrlimit(resource.RLIMIT_NOFILE))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == [str(allowed), "4096"]


def test_a_controllers_other_threads_run_while_a_program_waits_for_its_file(tmp_path):
    """A lease blocks the exec for 45 s, unless the main thread can release it."""
    program = """
import contextlib, fcntl, shutil, signal, subprocess, threading, time
from slurm_ft.controller.main import main
with contextlib.suppress(SystemExit):  # it sets up the process, and then misses its arguments
    main()
signal.signal(signal.SIGIO, signal.SIG_IGN)
with open(shutil.copy(shutil.which("echo"), "echo")) as file:
    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    threading.Thread(target=subprocess.run, args=(["./echo", "started"],)).start()
    while fcntl.fcntl(file, fcntl.F_GETLEASE) == fcntl.F_WRLCK:
        time.sleep(0.01)
    print("releasing", flush=True)
"""
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True, timeout=40)
    assert output.split() == ["releasing", "started"]
