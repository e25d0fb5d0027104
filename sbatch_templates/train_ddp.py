"""Data parallel training (DDP) that continues when a replica fails.

To try it on one machine, with two replicas of two ranks:

    slurm-ft submit --cluster local --replicas 2 --ranks-per-node 2 -- python train_ddp.py
"""

import os
import sys

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer, report

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 2000

# Within a replica, set up PyTorch exactly as under torchrun.
device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group()
model = torch.nn.Sequential(torch.nn.Linear(32, 256), torch.nn.GELU(), torch.nn.Linear(256, 1)).to(device)
model = DistributedDataParallel(model)

# ReplicatedOptimizer connects the replicas: each training step uses their average gradient.
optimizer = ReplicatedOptimizer(model, torch.optim.AdamW(model.parameters(), lr=1e-3))

# Replace this with your dataset. Each step trains the same examples, whichever replicas fail. By default a step has one
# micro-batch per rank; set global_batch_size to accumulate more.
inputs = torch.randn(10_000, 32, generator=torch.Generator().manual_seed(0))
data = TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
loader = GlobalBatchLoader(data, 32, optimizer)

# The loop resumes after a stop, saves every 30 minutes and before the time limit, and writes the final model.
for _ in optimizer.steps(STEPS):
    for x, y in loader:  # this rank's micro-batches of one step, and more if a replica is absent
        loss = torch.nn.functional.mse_loss(model(x.to(device)), y.to(device))
        loss.backward()
    optimizer.step()
    report(loss=loss.item())

dist.destroy_process_group()
