"""A plain torchft script that averages gradients in every step: `user_steps.py STEPS TIMEOUTS FOLDER [WORK]`.

TIMEOUTS lists each replica's process group timeout in seconds, separated by commas. While FOLDER/hold-N exists, replica
N blocks its peers in their collective, and signals that by creating FOLDER/held. WORK is the CPU time of each step in
seconds.
"""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
from torch import nn
from torchft import Manager, Optimizer, ProcessGroupGloo

STEPS = int(sys.argv[1])
FOLDER = Path(sys.argv[3])
TIMEOUT = float(sys.argv[2].split(",")[int(os.environ["REPLICA_GROUP_ID"])])

torch.manual_seed(0)
torch.set_num_threads(1)
replica = int(os.environ["REPLICA_GROUP_ID"])
WORK = float(sys.argv[4]) if len(sys.argv) > 4 else 0.0
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1))
inner = torch.optim.SGD(model.parameters(), lr=0.01)


def load_state_dict(state: dict) -> None:
    model.load_state_dict(state["model"])
    inner.load_state_dict(state["optimizer"])


manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=TIMEOUT)),
    min_replica_size=1,
    state_dict=lambda: {"model": model.state_dict(), "optimizer": inner.state_dict()},
    load_state_dict=load_state_dict,
    use_async_quorum=False,
    replica_id=f"user_{replica}",
    timeout=timedelta(seconds=2 * TIMEOUT),
)
optimizer = Optimizer(manager, inner)
data = torch.Generator().manual_seed(replica)
while manager.current_step() < STEPS:
    optimizer.zero_grad()
    x = torch.randn(16, 64, generator=data)
    nn.functional.mse_loss(model(x), x.sum(1, keepdim=True) / 8).backward()
    worked = time.thread_time()
    while time.thread_time() < worked + WORK:
        pass
    if (FOLDER / f"hold-{replica}").exists():
        time.sleep(0.5)
        (FOLDER / "held").touch()
        while (FOLDER / f"hold-{replica}").exists():
            time.sleep(0.1)
    for parameter in model.parameters():
        manager.allreduce(parameter.grad).wait()
    before = manager.current_step()
    optimizer.step()
    if manager.current_step() > before:
        (FOLDER / f"participants-{replica}").write_text(str(manager.num_participants()))
    time.sleep(0.1)  # simulates a larger model
manager.shutdown(wait=False)
