"""Processes and shared memory that ranks leave on a node are removed before the next attempt."""

from __future__ import annotations

import mmap
import os
import subprocess
from pathlib import Path

from slurm_ft.agent import leftovers
from slurm_ft.agent.leftovers import AttemptId, Leftover, SharedMemory
from slurm_ft.core.events import Kind
from tests.processes.local.running import PYTHON, Run
from tests.support.processes import lives
from tests.support.waiting import wait_until

LEAVES = """
import mmap, os, sys, time
from pathlib import Path
from slurm_ft.train import report

folder, attempt = Path(os.environ["RUN_TEST"]), f"{os.environ['SLURM_FT_ATTEMPT']}-{os.environ['RANK']}"

def detached():
    if os.fork():
        return
    os.setsid()
    if os.fork():
        os._exit(0)
    (folder / f"new-{attempt}").write_text(str(os.getpid()))
    os.rename(folder / f"new-{attempt}", folder / f"detached-{attempt}")
    while True:
        time.sleep(0.05)

detached()
name = f"/dev/shm/nccl-{os.urandom(3).hex()}"
with open(name, "w+b") as file:
    file.truncate(4096)
    memory = mmap.mmap(file.fileno(), 4096)
(folder / f"shm-{attempt}").write_text(name)
step = 0
while not (folder / "finish").exists():
    step += 1
    report(step=step)
    time.sleep(0.02)
os.unlink(name)
"""


def test_detached_grandchild_and_shared_memory_are_removed_before_the_next_attempt(run: Run) -> None:
    run.program.write_text(LEAVES)
    run.start("--ranks-per-node=2", command=(PYTHON, str(run.program)))
    run.until(Kind.PROGRESSED, 0)
    detached = [int(run.wait_until(lambda n=n: _text(run.folder / f"detached-1-{n}"))) for n in (0, 1)]
    dead, living = (Path(run.wait_until(lambda n=n: _text(run.folder / f"shm-1-{n}"))) for n in (0, 1))
    assert all(os.getsid(pid) != os.getsid(run.agent(0)) for pid in detached) and living.exists()
    run.inject(0, "kill")
    run.until(Kind.RANKS_STARTED, 0, count=2)
    assert not any(map(lives, detached))
    assert not living.exists()  # the surviving rank's mappings could still be scanned
    cleared = run.events(Kind.AGENT_CLEARED)[0]
    assert "killed 2 leftover processes" in cleared.data["leftovers"]
    second = int(run.wait_until(lambda: _text(run.folder / "detached-2-0")))
    assert lives(second)
    assert run.finished() == 0
    assert not lives(second)
    dead.unlink(missing_ok=True)


def _text(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def test_shared_memory_is_removed_once_it_is_unmapped(tmp_path: Path) -> None:
    name = f"/dev/shm/nccl-{os.urandom(3).hex()}"
    memory = SharedMemory()
    with open(name, "w+b") as file:
        file.truncate(4096)
        mapped = mmap.mmap(file.fileno(), 4096)
    memory.scan([os.getpid()])
    assert memory.remove() == [] and os.path.exists(name)  # still mapped here
    mapped.close()
    assert memory.remove() == [name]
    assert not os.path.exists(name)


def test_recreated_file_with_the_same_name_is_kept() -> None:
    name = f"/dev/shm/nccl-{os.urandom(3).hex()}"
    memory = SharedMemory()
    with open(name, "w+b") as file:
        file.truncate(4096)
        mapped = mmap.mmap(file.fileno(), 4096)
    memory.scan([os.getpid()])
    os.rename(name, name + ".old")
    Path(name).write_text("somebody else's")
    mapped.close()
    assert memory.remove() == []
    for path in (name, name + ".old"):
        os.unlink(path)


def test_only_older_attempts_of_this_run_on_this_host_are_found(tmp_path: Path) -> None:
    marker = {"SLURM_FT_RUN": str(tmp_path), "SLURM_FT_HOST": "n1", "SLURM_FT_REPLICA": "0", "SLURM_FT_ATTEMPT": "2"}
    unrelated = [{"SLURM_FT_RUN": f"{tmp_path}x"}, {"SLURM_FT_HOST": "n2"}, {"SLURM_FT_ATTEMPT": "3"},
             {"SLURM_FT_ATTEMPT": "0"}, {"SLURM_FT_ATTEMPT": ""}]  # fmt: skip
    matching = [{}, {"SLURM_FT_REPLICA": "1", "SLURM_FT_ATTEMPT": "9"}]
    started = [
        subprocess.Popen(["sleep", "60"], env={**os.environ, **marker, **change}) for change in (*matching, *unrelated)
    ]
    try:
        # Popen returns during the exec, before the kernel shows the new environment.
        wait_until(lambda: all(b"SLURM_FT_RUN=" in Path(f"/proc/{c.pid}/environ").read_bytes() for c in started))
        older = leftovers.find_older(AttemptId(str(tmp_path), "n1", 0, 3))
        assert {process.pid for process in older} == {child.pid for child in started[: len(matching)]}
        reused = [Leftover(process.pid, process.started + 1) for process in older]
        assert leftovers.kill_and_wait(reused, 1.0) == []  # simulates reused pids
        assert all(child.poll() is None for child in started)
        assert leftovers.kill_and_wait(older, 5.0) == []
        assert [child.poll() is None for child in started] == [False] * len(matching) + [True] * len(unrelated)
    finally:
        for child in started:
            child.kill()
            child.wait()


WAITS_FOR_A_LOCK = """
import filelock, os, pathlib, time
from slurm_ft.train import report

def wait_for_build():
    while os.path.exists(lock):
        time.sleep(0.1)

lock = os.path.join(os.environ["RUN_TEST"], "lock")
attempt = os.environ["SLURM_FT_ATTEMPT"]
if attempt == "1":
    held = filelock.SoftFileLock(lock)
    held.acquire()
    os.kill(os.getpid(), 9)
if attempt == "2":
    assert not os.path.exists(lock)
    pathlib.Path(lock).touch()  # as if by another job
    wait_for_build()
report(step=1)
"""


def test_a_stale_lock_is_removed_and_a_restart_that_waits_for_another_is_ended(run: Run) -> None:
    run.program.write_text(WAITS_FOR_A_LOCK)
    run.start("--timeout=startup=3", "--timeout=backoff=0", command=(PYTHON, str(run.program)))
    assert run.ended()[0] == 0
    failures = run.events(Kind.RANK_FAILED)
    assert [failure.data["attempt"] for failure in failures] == [1, 2]
    assert "no rank has computed, read or written" in failures[1].data["what"]
    assert "the stacks of its ranks are in" in run.noted("has not started to train")
    assert "wait_for_build" in run.log(0, 2).partition("the stacks of this rank follow")[2]
    assert (run.folder / "lock").exists()


STALLS_AFTER_ONE_UPDATE = """
import os, threading
from slurm_ft.train import report
from slurm_ft.train.runtime import progress
attempt = os.environ["SLURM_FT_ATTEMPT"]
if attempt == "1":
    os.kill(os.getpid(), 9)
if attempt == "2":
    progress.channel().send("optimizer_steps", count=1)
    threading.Event().wait()
report(step=1)
"""


def test_a_restart_that_stalls_after_its_first_update_is_ended(run: Run) -> None:
    run.program.write_text(STALLS_AFTER_ONE_UPDATE)
    run.start("--timeout=startup=2", "--timeout=backoff=0", command=(PYTHON, str(run.program)))
    assert run.ended()[0] == 0
    failures = run.events(Kind.RANK_FAILED)
    assert [failure.data["attempt"] for failure in failures] == [1, 2]
    assert "no rank has computed, read or written" in failures[1].data["what"]
    assert "has not started yet" not in run.log(0, 2)
