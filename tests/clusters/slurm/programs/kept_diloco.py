"""`kept_diloco.py STEPS` runs one DiLoCo interval of STEPS training steps, with its state in the keeper."""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo

import slurm_ft.train
from slurm_ft.train import report

STEPS = int(sys.argv[1])

torch.manual_seed(0)
torch.set_num_threads(1)
model = torch.nn.Linear(64, 64)
inner = torch.optim.AdamW(model.parameters(), lr=0.01)
outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=10)),
    min_replica_size=1,
    state_dict=model.state_dict,
    load_state_dict=model.load_state_dict,
    use_async_quorum=False,
    init_sync=False,
    replica_id=f"kept_{os.environ['REPLICA_GROUP_ID']}",
    timeout=timedelta(seconds=30),
)
with DiLoCo(manager, [model], inner, outer, sync_every=STEPS) as sync:
    kept = slurm_ft.train.keep(model=model, optimizer=inner, manager=manager, sync=sync, every=8)
    restored = kept.restore()
    Path("{SLURM_FT_RUN}/restored-{SLURM_FT_REPLICA}-{SLURM_FT_ATTEMPT}".format_map(os.environ)).touch()
    print(f"resumes from {restored.source} at step {restored.step}", flush=True)
    while not manager.current_step():
        inner.zero_grad()
        model(torch.randn(16, 64)).square().mean().backward()
        with kept.step():
            inner.step()
        report(kept.count)
        time.sleep(0.05)  # simulates a larger model
    print(f"synchronized after step {kept.count} with {manager.num_participants()} replicas", flush=True)
kept.close()
manager.shutdown(wait=False)
