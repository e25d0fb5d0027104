"""The check's training. It takes a second per step until the file `hurry` exists, and writes model.pt.

`train.py MODEL` trains with plain PyTorch instead, and prints the largest difference from the weights in MODEL.
"""

import os
import sys
import time

import torch
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer, last_save, on_save, report

STEPS = 800
GLOBAL_BATCH = 12

torch.set_num_threads(1)
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
sgd = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)  # too slow to converge, which would hide a lost step
data = TensorDataset(torch.randn(STEPS * GLOBAL_BATCH, 8), torch.randn(STEPS * GLOBAL_BATCH, 1))


def train_replica() -> None:
    torch.distributed.init_process_group("gloo")
    optimizer = ReplicatedOptimizer(model, sgd)
    on_save(lambda step: optimizer.save(f"checkpoints/step-{step}"), every="30m")
    if last := last_save():
        optimizer.load(last.path)
    print(f"{sys.prefix} starts at step {optimizer.current_step()}.", flush=True)
    loader = GlobalBatchLoader(data, 4, optimizer, GLOBAL_BATCH, shuffle=False)
    while optimizer.current_step() < STEPS:
        for x, y in loader:
            mse_loss(model(x), y).backward()
        optimizer.step()
        report(step=optimizer.current_step())
        time.sleep(0 if os.path.exists("hurry") else 1)
    optimizer.save("checkpoints/final", final=True)
    if os.environ["REPLICA_GROUP_ID"] == "0":
        torch.save(model.state_dict(), "model.pt")
    torch.distributed.destroy_process_group()


def difference_from_plain(path: str) -> float:
    for start in range(0, len(data), GLOBAL_BATCH):
        x, y = data[start : start + GLOBAL_BATCH]
        sgd.zero_grad()
        mse_loss(model(x), y).backward()
        sgd.step()
    weights = torch.load(path)
    return max((weights[name] - value).abs().max().item() for name, value in model.state_dict().items())


if __name__ == "__main__":
    if len(sys.argv) > 1:
        print(difference_from_plain(sys.argv[1]))
    else:
        train_replica()
