"""Ranks that spin in a collective are healthy while any rank works, and stuck once none does."""

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local.running import PYTHON, Run

MANAGER = """
import torchft
manager = torchft.Manager(torchft.ProcessGroupGloo(), print, dict, min_replica_size=1)
"""
PROGRAM = """
import hashlib, os, pathlib, sys, threading, time
import torch
import torch.distributed as dist

def spin():  # as RCCL does while it waits for a peer
    data = bytes(1 << 22)
    while True:
        hashlib.md5(data)
        time.sleep(0.02)

def poll(store):  # as torch's monitor of an NCCL group does
    while not store.check(["exception_dump"]):
        time.sleep(0.2)

def compute():
    sum(range(500_000))
    time.sleep(0.02)

def prepare():
    end = time.monotonic() + 8
    while time.monotonic() < end:
        compute()
    pathlib.Path(os.environ["RUN_TEST"], "prepared").touch()

if os.environ["SLURM_FT_ATTEMPT"] != "1":
    sys.exit()
dist.init_process_group("gloo")
MANAGER
threading.Thread(target=poll, args=[dist.distributed_c10d._get_default_store()], daemon=True).start()
if dist.get_rank() == 0:
    prepare()
    threading.Event().wait()
threading.Thread(target=spin, daemon=True).start()
torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
"""


@pytest.mark.parametrize("package", ["torch", "torchft"])
def test_a_spinning_start_is_ended_once_the_other_node_stops_working(run: Run, package: str) -> None:
    pytest.importorskip(package)
    run.program.write_text(PROGRAM.replace("MANAGER", MANAGER if package == "torchft" else ""))
    run.start("--nodes-per-replica=2", "--timeout=startup=4", "--timeout=backoff=0", command=(PYTHON, str(run.program)))
    assert run.ended()[0] == 0
    assert "no rank has computed, read or written" in run.events(Kind.RANK_FAILED)[0].data["what"]
    assert (run.folder / "prepared").exists()
