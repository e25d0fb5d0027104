# DiLoCo in your own loop: replicas train independently and synchronize every 20 steps. A failed replica restarts, and
# copies the state of a peer. To try it on one machine:
#
#     slurm-ft run --cluster local --replicas 2 --save-every 30m --keep-saves 2 -- python train_diloco.py

import os
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torchft
from torch.nn.parallel import DistributedDataParallel

from slurm_ft.train import last_save, report, report_phase, save_requested, saved
from slurm_ft.train.ft import Manager
from slurm_ft.train.local_sgd import DiLoCo

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 2000  # a multiple of SYNC_EVERY
SYNC_EVERY = 20
CHECKPOINTS = Path(os.environ["SLURM_FT_RUN"], "checkpoints")

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group()

# The default process group covers only this replica. The data needs a rank across all replicas.
replica = int(os.environ["REPLICA_GROUP_ID"])
rank = replica * dist.get_world_size() + dist.get_rank()
ranks = int(os.environ["NUM_REPLICA_GROUPS"]) * dist.get_world_size()

torch.manual_seed(0)  # all replicas must start with the same weights
model = torch.nn.Sequential(torch.nn.Linear(32, 256), torch.nn.GELU(), torch.nn.Linear(256, 1)).to(device)
torch.manual_seed(rank)  # for dropout
ddp = DistributedDataParallel(model)
inner = torch.optim.AdamW(model.parameters(), lr=1e-3)
outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)


def get_batch(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Replace this with your data. Choose the batch by the step and the rank, so that a restart finds its place."""
    x = torch.randn(32, 32, generator=torch.Generator().manual_seed(step * ranks + rank)).to(device)
    return x, x.sin().sum(1, keepdim=True)


def state_dict() -> dict[str, Any]:
    """What a restarted replica copies from a peer. DiLoCo adds the outer optimizer."""
    return {"model": model.state_dict(), "inner": inner.state_dict()}


def load_state_dict(state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    inner.load_state_dict(state["inner"])


manager = Manager(
    pg=torchft.ProcessGroupNCCL() if device.type == "cuda" else torchft.ProcessGroupGloo(),
    state_dict=state_dict,
    load_state_dict=load_state_dict,
    replica_id=f"replica_{replica}",
    min_replica_size=1,
    use_async_quorum=False,  # DiLoCo requires this
    init_sync=False,  # the seed has made the weights equal
)


def save(step: int, final: bool = False) -> None:
    """Call this in all ranks, right after a sync step. The replicas then have the same weights, so the first writes."""
    path = CHECKPOINTS / ("final.pt" if final else f"step-{step}.pt")
    is_writer = manager.participating_rank() in (0, None)  # None if the run has resumed at its last step
    if is_writer and dist.get_rank() == 0:
        report_phase("checkpoint")  # so that a long write does not count as a hang
        CHECKPOINTS.mkdir(exist_ok=True)
        draft = CHECKPOINTS / f"draft-{replica}"
        torch.save({**state_dict(), "outer": outer.state_dict(), "manager": manager.state_dict()}, draft)
        draft.replace(path)
        report_phase("train")
    saved(step, path, wrote=is_writer, final=final)


# Resume before creating the DiLoCo, which takes a copy of the weights.
if last := last_save():
    checkpoint = torch.load(last.path, map_location="cpu")
    load_state_dict(checkpoint)
    outer.load_state_dict(checkpoint["outer"])
    manager.load_state_dict(checkpoint["manager"])

step = manager.current_step() * SYNC_EVERY  # the Manager counts sync steps
with DiLoCo(manager, [model], inner, outer, sync_every=SYNC_EVERY):
    while (syncs := manager.current_step()) * SYNC_EVERY < STEPS:
        x, y = get_batch(step)
        inner.zero_grad()
        loss = torch.nn.functional.mse_loss(ddp(x), y)
        loss.backward()
        inner.step()  # every 20th call synchronizes; a restarted replica jumps to its peers' step here

        has_synced = manager.current_step() != syncs
        step = manager.current_step() * SYNC_EVERY if has_synced else step + 1
        report(step=step, loss=loss.item())
        if has_synced and save_requested():
            save(step)

save(step, final=True)
manager.shutdown(wait=False)
dist.destroy_process_group()
