"""Unmodified PyTorch, torchft and torchtitan programs, which do not import slurm-ft."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import sys
from pathlib import Path

import pytest

import slurm_ft.train
from slurm_ft.agent.network import free_port
from slurm_ft.controller.lighthouse.server import extension_path
from slurm_ft.core.events import Kind
from tests.processes.local.running import Run

needs_torchft = pytest.mark.skipif(extension_path() is None, reason="torchft is not installed here")
needs_torchtitan = pytest.mark.skipif(importlib.util.find_spec("torchtitan") is None, reason="needs slurm-ft[train]")
EXPERIMENT = Path(__file__).with_name("programs") / "titan_experiment.py"
ASSETS = Path(slurm_ft.train.__file__).with_name("assets")

DDP = """
import torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

def train():
    dist.init_process_group("gloo")
    model = DistributedDataParallel(torch.nn.Linear(20, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    for _ in range(5):
        optimizer.zero_grad()
        model(torch.rand(32, 20)).pow(2).mean().backward()
        optimizer.step()
    dist.destroy_process_group()

for _ in range(20):
    train()
"""

STORES = """
import os, torch, torch.distributed as dist

def total(**named):
    dist.init_process_group("gloo", **named)
    ones = torch.ones(1)
    dist.all_reduce(ones)
    dist.destroy_process_group()
    print(*named, ones.item(), flush=True)

rank, world = int(os.environ["SLURM_PROCID"]), int(os.environ["SLURM_NTASKS"])
first, second = os.environ["PORTS"].split()
total()
total(init_method=f"tcp://127.0.0.1:{first}", rank=rank, world_size=world)
os.environ["MASTER_PORT"] = second
total()
"""

TORCHFT = """
import os, time, torch
from datetime import timedelta
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

torch.manual_seed(int(os.environ["REPLICA_GROUP_ID"]) + 10 * int(os.environ["SLURM_FT_ATTEMPT"]))
model = torch.nn.Linear(8, 1)
inner = torch.optim.SGD(model.parameters(), lr=0.01)

def load_state_dict(state):
    model.load_state_dict(state["model"])
    inner.load_state_dict(state["optim"])

manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=30)), min_replica_size=1, load_state_dict=load_state_dict,
    state_dict=lambda: {"model": model.state_dict(), "optim": inner.state_dict()}, timeout=timedelta(seconds=30),
    replica_id="train_" + os.environ["REPLICA_GROUP_ID"],
)
net, optimizer = DistributedDataParallel(manager, model), Optimizer(manager, inner)
while True:
    optimizer.zero_grad()
    net(torch.rand(4, 8)).pow(2).mean().backward()
    optimizer.step()
    time.sleep(0.02)
"""

SEMI_SYNC = """
import os, signal, sys, time, torch
from datetime import timedelta
from pathlib import Path
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo, LocalSGD

way, *moments = sys.argv[1:]
replica, folder = int(os.environ["REPLICA_GROUP_ID"]), Path(os.environ["RUN_TEST"])

def maybe_die(moment):
    died = folder / f"died-{moment}"
    if moment in moments and not died.exists():
        died.touch()
        os.kill(os.getpid(), signal.SIGKILL)

class Group(ProcessGroupGloo):
    def allreduce(self, tensors, options):
        if replica == 1 and manager.current_step() == 2 and tensors[0].dim() == 1:  # the bias, after the weight
            maybe_die("reducing")
        return super().allreduce(tensors, options)

class Voting(Manager):
    def should_commit(self, *given, **named):
        second = replica == 1 and self.current_step() == 2
        if second:
            maybe_die("voting")
        committed = super().should_commit(*given, **named)
        if second and committed:
            maybe_die("committed")
        return committed

def state_dict():
    if (folder / "died-voting").exists():
        maybe_die("giving")
    return {"model": model.state_dict(), "inner": inner.state_dict()}

def load_state_dict(state):
    if int(os.environ["TORCHELASTIC_RESTART_COUNT"]):
        maybe_die("healing")
    model.load_state_dict(state["model"])
    inner.load_state_dict(state["inner"])

torch.manual_seed(replica)
model = torch.nn.Linear(8, 8)
inner = torch.optim.AdamW(model.parameters(), lr=0.01)
manager = Voting(
    pg=Group(timeout=timedelta(seconds=10)), min_replica_size=2, use_async_quorum=False, timeout=timedelta(seconds=30),
    state_dict=state_dict, load_state_dict=load_state_dict, replica_id=f"train_{replica}",
)
if way == "diloco":
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    synchronising = DiLoCo(manager, [model], inner, outer, sync_every=5)
else:
    synchronising = LocalSGD(manager, model, inner, sync_every=5)
(folder / f"there-{replica}").touch()
while len(list(folder.glob("there-*"))) < 3:
    time.sleep(0.01)
steps, first = 0, None
with synchronising:
    while manager.current_step() < 6 or manager.num_participants() < 3:
        inner.zero_grad()
        model(torch.rand(4, 8) + replica).pow(2).mean().backward()
        inner.step()
        steps += 1
        if manager.current_step() and first is None:
            first = steps - 5 * manager.current_step()
again, weights = steps - 5 * manager.current_step() - first, torch.cat([p.view(-1) for p in model.parameters()])
print(again, manager.current_step(), weights.double().sum().item(), flush=True)
os._exit(0)  # torch's threads may abort a finalizing interpreter; see docs/troubleshooting.md#messages
"""


RESUMES = """
import os, time, torch

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if os.path.exists("state.pt"):
    model.load_state_dict(torch.load("state.pt"))
while not os.path.exists(os.environ["RUN_TEST"] + "/finish"):
    optimizer.zero_grad()
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
    torch.save(model.state_dict(), "state.new")
    os.replace("state.new", "state.pt")
    time.sleep(0.02)
"""


def start_program(run: Run, program: str, *options: str) -> Run:
    run.program.write_text(program)
    return run.start(*options, command=(sys.executable, str(run.program)))


@pytest.mark.cold
def test_forked_ddp_rank_can_recreate_its_process_group_twenty_times(run: Run) -> None:
    start_program(run, DDP, "--ranks-per-node=2")
    assert run.ended()[0] == 0


@pytest.mark.cold  # a warm zygote skips the finalization, and recent Triton then reports leaks in the log
def test_a_program_can_open_stores_on_ports_of_its_own(run: Run) -> None:
    run.environment["PORTS"] = f"{free_port()} {free_port()}"
    start_program(run, STORES, "--ranks-per-node=2")
    assert run.ended()[0] == 0
    assert run.log(0, 1, rank=0) == run.log(0, 1, rank=1) == "2.0\ninit_method rank world_size 2.0\n2.0\n"


@pytest.mark.compares
@needs_torchft
def test_an_unmodified_torchft_program_survives_a_kill(run: Run) -> None:
    start_program(run, TORCHFT, "--replicas=2")
    for replica in (0, 1):
        run.until(Kind.PROGRESSED, replica)
    run.inject(1, "kill")
    run.until(Kind.PROGRESSED, 1, count=2)
    assert run.attempts(0) == [(1, "")]
    assert run.attempts(1) == [(1, ""), (2, "in place")]
    assert not run.events(Kind.RANK_FAILED, 0)
    healed = [event for event in run.events(Kind.PHASE, 1) if event.data["phase"] == "healed"]
    assert healed, "replica 1 must heal from its peer"
    os.kill(run.head.pid, 15)
    run.ended()


@pytest.mark.compares
@needs_torchft
@pytest.mark.parametrize(
    ("method", "kill_points"),
    [
        ("diloco", "reducing healing"),
        pytest.param("diloco", "committed", marks=pytest.mark.long),
        pytest.param("diloco", "voting giving", marks=pytest.mark.long),
        pytest.param("local_sgd", "reducing healing", marks=pytest.mark.long),
    ],
)
def test_torchfts_own_diloco_and_local_sgd_end_with_one_model(run: Run, method: str, kill_points: str) -> None:
    """Kills replica 1 in the third sync step, then kills it or its donor during healing."""
    run.program.write_text(SEMI_SYNC)
    run.start("--replicas=3", command=(sys.executable, str(run.program), method, *kill_points.split()))
    assert run.ended()[0] == 0
    attempts = [len(run.attempts(replica)) for replica in range(3)]
    assert sum(attempts) == 3 + len(kill_points.split())
    ends = [run.log(replica, attempts[replica]).splitlines()[-1].split(maxsplit=2) for replica in range(3)]
    assert len({(commits, weights) for _, commits, weights in ends}) == 1
    assert {repeated for repeated, *_ in ends} == {"0"}, "no step was done twice"


@pytest.mark.compares
@needs_torchtitan
@pytest.mark.parametrize(
    "method",
    [
        "diloco",
        pytest.param("local_sgd --checkpoint.enable", marks=pytest.mark.long),
        pytest.param("None --checkpoint.enable", marks=pytest.mark.long),
    ],
)
def test_torchtitans_own_experiment_ends_with_one_model_after_a_kill(run: Run, method: str) -> None:
    """`None` selects the per-step mode. With checkpoints enabled, a restarted replica loads one before it heals."""
    (run.folder / "data").mkdir()
    shutil.copy(ASSETS / "data.jsonl", run.folder / "data")
    options = ("--fault_tolerance.num_fragments", "1", "--fault_tolerance.semi_sync_method", *method.split())
    command = (sys.executable, str(EXPERIMENT), *options)
    run.start("--replicas=2", "--min-replicas=2", command=command)  # the survivor waits for the killed replica
    run.until(Kind.PROGRESSED, 1)
    code, stderr = run.ended()
    assert code == 0, stderr
    assert [run.attempts(replica) for replica in (0, 1)] == [[(1, "")], [(1, ""), (2, "in place")]]
    ends = [re.findall("^END.*", run.log(replica, attempt), re.MULTILINE) for replica, attempt in ((0, 1), (1, 2))]
    assert ends[0] == ends[1] and ends[0][0].startswith("END 50 ")
    assert not run.events(Kind.WEIGHTS)


@pytest.mark.compares
def test_report_shows_recovery_of_an_unmodified_program_from_its_checkpoint(run: Run) -> None:
    start_program(run, RESUMES)
    run.until(Kind.PROGRESSED, 0)
    run.wait_until((run.folder / "state.pt").exists)
    run.inject(0, "kill")
    assert run.until(Kind.PROGRESSED, 0, count=2).data["source"] == "disk"
    assert run.finished() == 0
    report = run.call("report", str(run.paths.root)).stdout
    assert "state from: disk" in report
    assert "recovering" not in report and "unresolved" not in report
