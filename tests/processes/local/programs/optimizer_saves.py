"""Two FSDP ranks save to one directory repeatedly: in the background, with a failing rank, and with NaN."""

import contextlib
import os
import threading
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

from slurm_ft.train import ReplicatedOptimizer, last_save, saved

dist.init_process_group("gloo")
rank = dist.get_rank()
model = fully_shard(torch.nn.Linear(4, 4))
optimizer = ReplicatedOptimizer(model, torch.optim.AdamW(model.parameters(), lr=0.1))
write_data = dcp.FileSystemWriter.write_data


def step():
    optimizer.zero_grad()
    model(torch.ones(1, 4)).sum().backward()
    assert optimizer.step()
    return model.weight.full_tensor().detach()


def stored():
    state = {"model": {"weight": torch.empty(4, 4)}}
    dcp.load(state, checkpoint_id="latest")
    return state["model"]["weight"]


def before_writes(action):
    dcp.FileSystemWriter.write_data = lambda *arguments: (action(), write_data(*arguments))[1]


def disk_full():
    if rank == 1:
        raise OSError("no space left")


def join_writer():
    for thread in threading.enumerate():
        if thread.name == "checkpoint":
            thread.join()
    dist.barrier()


# A checkpoint that appears between the ranks' lookups must not make them resume from different steps.
if rank == 0:
    assert last_save() is None
    Path(os.environ["SLURM_FT_RUN"], "saved.json").write_text('{"saves": [{"step": 9, "path": "", "t": 1}]}')
dist.barrier()
assert (last_save() is None) == (rank == 1)
dist.barrier()

first = step()
saved(1, optimizer.save("latest"))
assert torch.equal(stored(), first)

second = step()
released = threading.Event()
before_writes(released.wait)
optimizer.save("latest", blocking=False)
step()
assert torch.equal(stored(), first)
released.set()
join_writer()
assert torch.equal(stored(), second)
assert len(list(Path("latest").glob("*.distcp"))) == 2

before_writes(disk_full)
optimizer.save("latest", blocking=False)
step()
with contextlib.suppress(dcp.CheckpointException):
    optimizer.save("latest")
assert torch.equal(stored(), second)

before_writes(lambda: None)
step()
shard = model.weight.to_local().detach()
if rank == 1:
    shard[0, 0] = float("nan")
optimizer.save("latest")
assert torch.equal(stored(), second)
saved(6, "written-by-the-script")
shard[0, 0] = 0.0

before_writes(threading.main_thread().join)
optimizer.save("final", blocking=False, final=True)
dist.destroy_process_group()
