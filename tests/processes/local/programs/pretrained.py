"""Only `global_rank() == 0` has the right initial weights. It gets them once the file `pretrained` exists."""

import os
import runpy
import time
from pathlib import Path

import torch
import torch.distributed as dist

from slurm_ft.train import ReplicatedOptimizer, global_rank

plain = runpy.run_path(str(Path(__file__).with_name("replicated.py")))
dist.init_process_group("gloo")
model, inner = plain["make_model"]()
if global_rank() == 0:
    while not os.path.exists("pretrained"):
        time.sleep(0.05)
else:
    torch.nn.init.ones_(model.weight)
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = ReplicatedOptimizer(model, inner, restores_data=True)
for step in optimizer.steps(5, folder="."):
    optimizer.zero_grad()
    plain["backward"](model, step)
    optimizer.step()
dist.destroy_process_group()
