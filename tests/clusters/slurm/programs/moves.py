"""`moves.py FOLDER` trains with DDP up to the step in FOLDER/last. Rank 0 logs the weights after each update."""

import hashlib
import sys
import time
from pathlib import Path

import torch

from slurm_ft.train import last_save, on_save, report

folder = Path(sys.argv[1])
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
step = 0
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())


def save(step):
    if rank == 0:
        torch.save((model.state_dict(), optimizer.state_dict()), folder / f"{step}.pt")
    return folder / f"{step}.pt"


on_save(save)
if checkpoint := last_save():
    step = checkpoint.step
    for part, state in zip((model, optimizer), torch.load(checkpoint.path), strict=True):
        part.load_state_dict(state)
while not (folder / "last").exists() or step < int((folder / "last").read_text()):
    step += 1
    optimizer.zero_grad()
    model(torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + rank))).pow(2).mean().backward()
    optimizer.step()
    if rank == 0:
        with open(folder / "updates", "a") as log:
            print(step, hashlib.sha1(model.module.weight.detach().numpy().tobytes()).hexdigest(), file=log)
    report(step)
    time.sleep(0 if (folder / "last").exists() else 0.1)
torch.distributed.destroy_process_group()
