"""Injects hangs, GIL deadlocks and freezes into real processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from multiprocessing.connection import wait

import pytest

from slurm_ft.faults.freeze import freeze_argv
from slurm_ft.util.procfs import descendants
from tests.support.processes import state
from tests.support.waiting import wait_until

PROGRAM = """
import sys, threading, time
from slurm_ft.faults.in_rank import execute
beats = [0]
def beat():
    while True:
        beats[0] += 1; time.sleep(0.01); print("beat", flush=True)
threading.Thread(target=beat, daemon=True).start()
threading.Thread(target=lambda: (time.sleep(0.1), execute({"type": sys.argv[1]})), daemon=True).start()
for i in range(10**9):
    time.sleep(0.01); print("main", flush=True)
"""


def _output_after_fault(kind: str, silence: float) -> tuple[set[str], subprocess.Popen[str]]:
    """Returns the distinct lines that a program still prints after the fault, and its process."""
    process = subprocess.Popen([sys.executable, "-c", PROGRAM, kind], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    seen: list[str] = []
    while len(seen) < 60:
        # Startup may be slow. After that it prints every 10 ms, so `silence` seconds without output mean a block.
        ready = wait([process.stdout], silence if seen else 30.0)
        if not ready:
            break
        seen.append(process.stdout.readline().strip())
    if not seen:
        process.kill()
        process.communicate()
        pytest.fail("the program printed nothing")
    return set(seen[-20:]) if len(seen) >= 60 else set(), process


@pytest.mark.parametrize(("kind", "running"), [("hang", {"beat"}), ("gil-deadlock", set())])
def test_hang_blocks_the_main_thread_and_gil_deadlock_blocks_all(kind: str, running: set[str]) -> None:
    output, process = _output_after_fault(kind, silence=30.0 if running else 1.0)
    try:
        assert output == running
        assert process.poll() is None
    finally:
        process.kill()
        process.communicate()


def freeze(seconds: float, *pids: int) -> None:
    subprocess.run(freeze_argv(seconds, pids), check=True)


def test_process_tree_is_frozen_and_resumed() -> None:
    script = "sleep 60 & echo $!; wait"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True, process_group=0) as parent:
        assert parent.stdout is not None
        child = int(parent.stdout.readline())
        try:
            assert descendants(parent.pid) == [child]
            freeze(0.0, parent.pid, child)
            wait_until(lambda: (state(parent.pid), state(child)) == ("T", "T"))
            freeze(0.01, parent.pid, child)
            wait_until(lambda: (state(parent.pid), state(child)) == ("S", "S"))
        finally:
            os.killpg(parent.pid, signal.SIGKILL)
