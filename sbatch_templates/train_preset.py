# A DDP script with its own checkpoints and its own --resume option. It does not import slurm-ft.
# See `slurm-ft docs presets`.
#
#     slurm-ft run --cluster local --run-dir runs/preset --ranks-per-node 2 \
#         --checkpoints last.pt --resume-args='--resume {checkpoint}' -- python train_preset.py
#     slurm-ft inject runs/preset --kind kill      # from another shell

import argparse
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=200)
parser.add_argument("--output", default="output")
parser.add_argument("--resume", help="the checkpoint to continue from")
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
layers = nn.Sequential(nn.Linear(32, 256), nn.GELU(), nn.Linear(256, 1))
model = DistributedDataParallel(layers.to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

first_epoch = 0
if args.resume:
    state = torch.load(args.resume, map_location="cpu")
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    first_epoch = state["epoch"] + 1

for epoch in range(first_epoch, args.epochs):
    sampler.set_epoch(epoch)
    for x, y in loader:
        loss = nn.functional.mse_loss(model(x.to(device)), y.to(device))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: loss {loss.item():.3f}")
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
        torch.save(state, f"{args.output}/last.pt")

if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), f"{args.output}/model.pt")
dist.destroy_process_group()
