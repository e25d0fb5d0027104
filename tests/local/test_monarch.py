"""An unchanged Monarch program on a local allocation, and recovery from a lost worker loop."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import wait_until

PROGRAM = Path(__file__).parents[1] / "cluster" / "programs" / "monarch_program.py"

pytestmark = pytest.mark.skipif(
    subprocess.run([sys.executable, "-c", "import monarch.actor, trustme"], capture_output=True).returncode != 0,
    reason="Monarch is not installed here (slurm-ft[monarch])",
)


def run(folder: Path, *arguments: str) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_")}
    environment["TMPDIR"] = str(folder)
    argv = [sys.executable, str(PROGRAM), *arguments]
    out = subprocess.run(argv, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)
    assert out.returncode == 0, out.stderr[-3000:]
    return out.stdout


def test_a_monarch_program_runs_unchanged_and_a_lost_worker_loop_is_replaced(tmp_path: Path) -> None:
    assert run(tmp_path).startswith("[(0, ")
    out = run(tmp_path, "2", "1")
    assert "lost slot 1 on local1 is lost: the job step exited" in out
    assert "replaced on local1" in out
    assert out.count("all placed [") == 2
    wait_until(lambda: not _remaining_workers(str(tmp_path)), 20, "no worker loop is left")


def _remaining_workers(marker: str) -> list[str]:
    processes = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            text = (entry / "cmdline").read_bytes() + (entry / "environ").read_bytes()
        except OSError:
            continue
        if marker.encode() in text and "pytest" not in text.decode(errors="replace").split("\0")[0]:
            processes.append(text[:200].decode(errors="replace"))
    return [line for line in processes if "slurm_ft.monarch.worker" in line]


def test_monarch_that_was_imported_first_is_refused_with_a_hint(tmp_path: Path) -> None:
    script = "import monarch.actor\nfrom slurm_ft.monarch import SlurmFTJob"
    out = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert "monarch was imported before slurm_ft.monarch" in out.stderr


WRITERS = """
import logging, os, signal, threading, time
from slurm_ft.monarch import SlurmFTJob
from monarch.actor import Actor, endpoint

class Writer(Actor):
    @endpoint
    def write(self, client):
        self.file = open("rows", "w")
        os.kill(client, signal.SIGSTOP)
        time.sleep(12)  # longer than a node may be silent
        os.kill(client, signal.SIGCONT)
        self.file.write("a row")

    @endpoint
    def hang(self):
        time.sleep(600)

warned = threading.Event()
logging.getLogger("slurm_ft.monarch.job").addFilter(lambda record: "Writer" in record.getMessage() and warned.set())
with SlurmFTJob({"writers": 1}, cluster="local", folder="job") as job:
    writers = job.state().writers.spawn_procs(per_host={"gpus": 2}).spawn("writer", Writer)
    writers.slice(gpus=1).hang.broadcast()
    writers.slice(gpus=0).write.call_one(os.getpid()).get()
assert warned.wait(60), "the busy actor is named"
"""


def test_actors_outlast_a_pause_of_the_client_and_finish_their_files(tmp_path: Path) -> None:
    out = subprocess.run([sys.executable, "-c", WRITERS], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert out.returncode == 0, out.stderr[-3000:]
    assert (tmp_path / "rows").read_text() == "a row"
