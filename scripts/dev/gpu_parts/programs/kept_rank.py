"""A rank with its state in the keeper. Prints where it resumes, each step, and a digest of its final weights."""

from __future__ import annotations

import hashlib
import signal
import sys

import torch
from torch import nn

from slurm_ft.train import keep

steps = int(sys.argv[1])
device = sys.argv[2]
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters())
kept = keep(model=model, optimizer=optimizer)
restored = kept.restore()
print("from", restored.source, restored.step, restored.why, flush=True)
for step in range(restored.step, steps):
    data = torch.randn(64, 256, generator=torch.Generator().manual_seed(step)).to(device)
    optimizer.zero_grad()
    model(data).square().mean().backward()
    with kept.step():
        optimizer.step()
    # A kill during the optimizer step would rightly leave no live state, so wait for it between two steps.
    awaits_kill = sys.argv[3:] == [str(step + 1)]
    if awaits_kill and device == "cuda":
        torch.cuda.synchronize()
    print("step", step + 1, flush=True)
    if awaits_kill:
        signal.pause()
weights = b"".join(parameter.detach().cpu().numpy().tobytes() for parameter in model.parameters())
print("weights", hashlib.sha256(weights).hexdigest(), flush=True)
kept.close()
