"""A `keep` loop that logs its updates and its reads of checkpoints: `kept_loop.py ddp|fsdp STEPS [FAULT...]`.

A fault is RANK:STEP:WHERE:ACTION, and happens once. WHERE is `forward`, `update` or `after`. ACTION is `kill`, or
`wait` to pause until the file `continue-STEP` exists. Each rank finally writes a digest of its state.
"""

import hashlib
import os
import re
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from slurm_ft.train import keep, report

wrapper, steps, *faults = sys.argv[1:]
rank = int(os.environ["RANK"])


def log(name, value):
    with open(f"{name}-{rank}", "a") as file:
        print(value, file=file)


def audit(event, arguments):
    is_read = event == "open" and arguments[2] & os.O_ACCMODE == os.O_RDONLY
    is_piece = is_read and re.search(r"/(step|exchange)-[^/]+/[\w-]+$", str(arguments[0]))
    if is_piece:
        log("reads", arguments[0])


def fail(step, where):
    for action in ("kill", "wait"):
        marker = Path(f"fault-{step}")
        if f"{rank}:{step}:{where}:{action}" in faults and not marker.exists():
            marker.touch()
            if action == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            while not os.path.exists(f"continue-{step}"):
                time.sleep(0.02)


sys.addaudithook(audit)
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.Dropout(0.1), torch.nn.Linear(64, 8))
model = fully_shard(model) if wrapper == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(rank)
kept = keep(model, optimizer)
restored = kept.restore()
log("resumes", f"{restored.source} {restored.step}")
for step in range(restored.step + 1, int(steps) + 1):
    fail(step, "forward")
    model(torch.randn(4, 8)).square().sum().backward()
    with kept.step():
        optimizer.step()
        log("updates", step)
        fail(step, "update")
    fail(step, "after")
    optimizer.zero_grad()
    report(step=step)
with torch.no_grad():
    model(torch.ones(4, 8))  # FSDP leaves the parameters gathered
kept.close()
tensors = [*model.state_dict().values(), *(state["exp_avg_sq"] for state in optimizer.state.values())]
shards = (tensor.to_local() if wrapper == "fsdp" else tensor for tensor in tensors)
log("result", hashlib.sha256(b"".join(shard.detach().numpy().tobytes() for shard in shards)).hexdigest())
dist.barrier()
os._exit(0)  # gloo may abort when the interpreter exits
