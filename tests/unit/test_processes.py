"""What we learn of processes that hang or were killed: their stacks, and whether memory was lacking."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft.agent.stacks import dump_stacks
from slurm_ft.oom import OomWatch, memory_limit


def tree(root: Path, version: int, kills: int, limit: str = "1073741824") -> Path:
    """A pretended system whose step has this many kills, in a job without a count of its own."""
    job = root / "sys/fs/cgroup" / ("memory" if version == 1 else "") / "slurm/job_7"
    step = job / "step_0"
    step.mkdir(parents=True, exist_ok=True)
    (root / "proc/self").mkdir(parents=True, exist_ok=True)
    prefix = "4:cpu:/x\n3:memory:" if version == 1 else "0::"
    (root / "proc/self/cgroup").write_text(f"{prefix}/slurm/job_7/step_0\n")
    (root / "proc/vmstat").write_text("pgfault 3\noom_kill 5\n")
    if version == 1:
        (step / "memory.oom_control").write_text(f"oom_kill_disable 0\nunder_oom 0\noom_kill {kills}\n")
        (step / "memory.limit_in_bytes").write_text("9223372036854771712\n")
        (job / "memory.oom_control").write_text("oom_kill 0\n")
        (job / "memory.limit_in_bytes").write_text(limit)
    else:
        (step / "memory.events").write_text(f"low 0\noom 9\noom_kill {kills}\noom_group_kill 0\n")
        (step / "memory.max").write_text("max\n")
        (job / "memory.events").write_text("oom_kill 0\n")
        (job / "memory.max").write_text(limit)
    return root


@pytest.mark.parametrize("version", [1, 2])
def test_a_kill_by_the_groups_limit_is_told_with_the_limit(tmp_path: Path, version: int) -> None:
    watch = OomWatch(tree(tmp_path, version, 2))
    assert watch.words() == ""
    tree(tmp_path, version, 3)
    assert watch.words() == "for lack of memory (the limit is 1.0 GiB)"
    watch.begin()
    assert watch.words() == ""


@pytest.mark.parametrize("version", [1, 2])
def test_the_memory_limit_is_the_tightest_one_of_all_groups(tmp_path: Path, version: int) -> None:
    assert memory_limit(tree(tmp_path, version, 0)) == 1 << 30
    assert memory_limit(tree(tmp_path, version, 0, limit="max" if version == 2 else str(2**63 - 4096))) == 0
    assert memory_limit(tmp_path / "without any") == 0


def test_a_kill_somewhere_on_the_host_is_a_hint(tmp_path: Path) -> None:
    watch = OomWatch(tree(tmp_path, 2, 0))
    (tmp_path / "proc/vmstat").write_text("oom_kill 6\n")
    assert watch.words().startswith("perhaps for lack of memory")


def test_where_nothing_is_counted_nothing_is_said(tmp_path: Path) -> None:
    assert OomWatch(tmp_path).words() == ""


HOG = """
import subprocess, sys
from slurm_ft.oom import OomWatch
from slurm_ft.oom import memory_limit
watch = OomWatch()
kill = subprocess.run([sys.executable, "-c", "import os; os.kill(os.getpid(), 9)"])
print(kill.returncode, watch.words())
hog = subprocess.run([sys.executable, "-c", "x = bytearray(300 << 20)"])
print(hog.returncode, watch.words())
"""


@pytest.fixture
def small_group() -> Iterator[Path]:
    """A real memory group of 64 MB."""
    own = next((line for line in Path("/proc/self/cgroup").read_text().splitlines() if ":memory:" in line), "0::/")
    base = Path("/sys/fs/cgroup/memory" if ":memory:" in own else "/sys/fs/cgroup")
    place = base / own.split(":", 2)[2].strip("/") / f"slurm-ft-test-{os.getpid()}"
    try:
        place.mkdir()
        limit = place / ("memory.limit_in_bytes" if ":memory:" in own else "memory.max")
        limit.write_text(str(64 << 20))
    except OSError as error:
        if place.exists():
            place.rmdir()
        pytest.skip(f"no memory group can be made here: {error.strerror}")
    try:
        yield place
    finally:
        place.rmdir()


def test_a_real_kill_for_lack_of_memory_is_told_from_a_kill_by_somebody(small_group: Path) -> None:
    def join() -> None:
        (small_group / "cgroup.procs").write_text(str(os.getpid()))

    done = subprocess.run([sys.executable, "-c", HOG], preexec_fn=join, capture_output=True, text=True, timeout=60)
    killed, hogged = done.stdout.splitlines()
    assert killed == "-9 "
    assert hogged == "-9 for lack of memory (the limit is 64 MiB)", done.stderr


def stand_in(folder: Path, script: str) -> str:
    path = folder / "py-spy"
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


def test_the_stacks_of_each_process_are_appended_to_its_own_log(tmp_path: Path) -> None:
    program = stand_in(tmp_path, 'echo "stacks of $3 by $1"')
    logs = {11: tmp_path / "a.log", 12: tmp_path / "b.log"}
    logs[11].write_text("before\n")
    asyncio.run(dump_stacks(logs, program))
    assert logs[11].read_text() == "before\nstacks of 11 by dump\n"
    assert logs[12].read_text() == "stacks of 12 by dump\n"


def test_one_that_hangs_itself_is_ended_and_one_that_is_missing_is_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("slurm_ft.agent.stacks.PYSPY_TIMEOUT", 2.0)
    program = stand_in(tmp_path, f"echo $$ > {tmp_path}/pid; exec sleep 60")
    began = time.monotonic()
    asyncio.run(dump_stacks({os.getpid(): tmp_path / "a.log"}, program))
    assert time.monotonic() - began < 30
    assert not Path(f"/proc/{(tmp_path / 'pid').read_text().strip()}").exists()
    asyncio.run(dump_stacks({1: tmp_path / "a.log"}, str(tmp_path / "no such program")))


@pytest.mark.parametrize(("soft", "agents", "allowed"), [(1024, 4000, 4096), (1024, 500, 2256), (1024, 8, 1024)])
def test_as_many_files_as_the_agents_need_and_may_be(soft: int, agents: int, allowed: int) -> None:
    program = f"""
import resource
from slurm_ft.processes import raise_open_file_limit
resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, 4096))
raise_open_file_limit({agents})
print(*resource.getrlimit(resource.RLIMIT_NOFILE))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == [str(allowed), "4096"]
