# A hand-written DDP loop that loses no update when a rank fails. See `slurm-ft docs own-loop`.
#
#     slurm-ft run --cluster local --run-dir runs/keep --ranks-per-node 2 -- python train_keep.py
#     slurm-ft inject runs/keep --kind kill      # from another shell

import argparse
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from slurm_ft.train import keep, last_save, on_save, report

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=100)
parser.add_argument("--output", default="output")
args = parser.parse_args()

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group()
os.makedirs(args.output, exist_ok=True)

# Replace these with your dataset and your model.
torch.manual_seed(0)
inputs = torch.randn(4096, 32)
data = TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=32, sampler=sampler)
layers = nn.Sequential(nn.Linear(32, 256), nn.GELU(), nn.Dropout(0.1), nn.Linear(256, 1))
model = DistributedDataParallel(layers.to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=200)

parts = {"model": model, "optimizer": optimizer, "schedule": schedule}
progress = {"epochs": 0.0}  # not derived from the step, because the steps per epoch depend on the number of ranks


def save_checkpoint(step: int) -> str:
    """Runs in all ranks. The checkpoint counts once all have returned, so it needs no barrier or rename."""
    path = f"{args.output}/step-{step}.pt"
    if dist.get_rank() == 0:
        torch.save({name: part.state_dict() for name, part in parts.items()} | progress, path)
    return path


on_save(save_checkpoint, every="30m", keep=2)
if last := last_save():
    state = torch.load(last.path, map_location="cpu")
    progress["epochs"] = state["epochs"]
    for name, part in parts.items():
        part.load_state_dict(state[name])

kept = keep(model, optimizer, extra={"schedule": schedule, "progress": progress}, name="main")
restored = kept.restore(newer_than=last.step if last else 0)
if restored.source == "none":  # nothing is newer than the checkpoint
    done = round(progress["epochs"] * len(loader))
    first_epoch = max(done - 1, 0) // len(loader)  # the last batch's epoch: any code at its end has yet to run
    skip = done - first_epoch * len(loader)
else:
    first_epoch, skip = kept.epoch, 0

for epoch in range(first_epoch, args.epochs):
    sampler.set_epoch(epoch)
    for x, y in kept.batches(loader, epoch, skip if epoch == first_epoch else 0):
        loss = nn.functional.mse_loss(model(x.to(device)), y.to(device))
        loss.backward()
        with kept.step():
            optimizer.step()
            schedule.step()
            progress["epochs"] += 1 / len(loader)
        optimizer.zero_grad()
        report(step=kept.count, loss=loss.item())
kept.close()

if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), f"{args.output}/model.pt")
dist.destroy_process_group()
