"""What a killed rank has held is removed, and nothing else."""

import fcntl
import mmap
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.agent.leftovers import AttemptId, SharedMemory, release, release_for_other_nodes
from slurm_ft.run_folder.holdings import RankHoldings

PRELUDE = """
import multiprocessing, os, signal
from pathlib import Path
from slurm_ft.train.runtime.stopping import ending, holdings
holdings.watch()

def take(name, module="torch.utils.file_baton"):
    os.close(eval("os.open(name, os.O_CREAT | os.O_EXCL)", {"__name__": module, "os": os, "name": name}))
"""


@pytest.fixture
def killed_rank(tmp_path):
    def run(code):
        """Runs attempt 1 on the node n1, and kills it with all its helpers. Returns the words that it has printed."""
        names = {"RUN": str(tmp_path / "run"), "REPLICA": "0", "ATTEMPT": "1", "HOST": "n1"}
        environ = {**os.environ, "RANK": "0", **{f"SLURM_FT_{name}": value for name, value in names.items()}}
        argv = [sys.executable, "-uc", f"{PRELUDE}{code}\nos.killpg(0, signal.SIGKILL)"]
        rank = subprocess.run(argv, cwd=tmp_path, env=environ, process_group=0, capture_output=True, text=True)
        assert rank.returncode == -signal.SIGKILL, rank.stderr
        return rank.stdout.split()

    return run


def attempt(tmp_path, host="n1", number=2):
    return AttemptId(str(tmp_path / "run"), host, 0, number)


def files(folder):
    return sorted(path.name for path in folder.iterdir() if path.is_file())


def test_only_locks_that_the_rank_still_held_are_removed(tmp_path, killed_rank):
    (tmp_path / "foreign.lock").touch()
    killed_rank("""
for name in ("lock", "lock_gemm", "released.lock", "replaced.lock", "flocked.lock"):
    take(name)
take("claim.lock", module="__main__")
os.remove("released.lock")
try:
    take("foreign.lock")
except FileExistsError:
    pass
""")
    (tmp_path / "released.lock").touch()  # by another job, and probably with the same inode
    (tmp_path / "new").touch()
    (tmp_path / "new").replace(tmp_path / "replaced.lock")
    assert release(attempt(tmp_path, number=1), SharedMemory()) == [], "that attempt still runs"
    with open(tmp_path / "flocked.lock") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        done = release(attempt(tmp_path), SharedMemory())
    assert done == [f"removed the stale lock {tmp_path / name}" for name in ("lock", "lock_gemm")]
    assert files(tmp_path) == ["claim.lock", "flocked.lock", "foreign.lock", "released.lock", "replaced.lock"]
    assert files(tmp_path / "run/holdings/0") == []


def test_another_node_removes_a_soft_lock_of_a_lost_node(tmp_path, killed_rank):
    pytest.importorskip("filelock")
    killed_rank("import filelock; held = filelock.SoftFileLock('guard'); held.acquire()")
    assert files(tmp_path) == ["guard"]
    release_for_other_nodes(attempt(tmp_path, "n2"), ["n2"])
    assert files(tmp_path) == files(tmp_path / "run/holdings/0") == []


def test_a_lock_that_a_successful_program_leaves_stays(tmp_path, killed_rank):
    killed_rank("take('prepared.lock'); ending.succeeded.emit()")
    release(attempt(tmp_path), SharedMemory())
    assert files(tmp_path) == ["prepared.lock"]


def test_shared_memory_of_the_rank_and_its_workers_is_removed(tmp_path, killed_rank):
    foreign = Path(f"/dev/shm/torch_{os.getpid()}_1_0")
    foreign.write_bytes(b"data")
    names = killed_rank(f"""
from multiprocessing import resource_tracker, shared_memory
own, lasting = (shared_memory.SharedMemory(create=True, size=1) for _ in range(2))
resource_tracker.unregister("/" + lasting.name, "shared_memory")
attached = shared_memory.SharedMemory("{foreign.name}")
semaphore = multiprocessing.get_context("spawn").Lock()
worker = multiprocessing.get_context("fork").Process(target=lambda: Path(f"/dev/shm/torch_{{os.getpid()}}_1_0").touch())
worker.start()
worker.join()
print(lasting.name, own.name, "sem." + semaphore._semlock.name[1:], f"torch_{{worker.pid}}_1_0")
""")
    paths = [foreign, *(Path("/dev/shm", name) for name in names)]
    try:
        release(attempt(tmp_path, "n2"), SharedMemory())
        assert all(path.exists() for path in paths), "on another node, these names mean other files"
        release(attempt(tmp_path), SharedMemory())
        assert [path.exists() for path in paths] == [True, True, False, False, False]
    finally:
        for path in paths:
            path.unlink(missing_ok=True)


def test_the_files_of_a_worker_that_is_still_dying_are_removed(tmp_path, monkeypatch):
    with subprocess.Popen(["sleep", "600"]) as worker:
        path = Path(f"/dev/shm/torch_{worker.pid}_1_0")
        path.touch()
        monkeypatch.setattr("time.sleep", lambda seconds: (worker.kill(), worker.wait()))
        memory = SharedMemory()
        holdings = RankHoldings(tmp_path, "n1")
        holdings.pids.add(worker.pid)
        memory.add_holdings(holdings)
        worker.kill()
    assert memory.remove() == [str(path)]


@pytest.mark.parametrize("name", ["tokens-{}", "nccl-data-{}"])
def test_a_data_set_that_a_rank_has_mapped_stays(name):
    path = Path("/dev/shm", name.format(os.getpid()))
    memory = SharedMemory()
    path.write_bytes(b"rows")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0):
        memory.scan([os.getpid()])
    assert memory.remove() == []
    path.unlink()
