"""A forked rank that computes on its device and prints a line. With `stay`, it holds the device until killed."""

from __future__ import annotations

import signal
import sys

import torch

device = sys.argv[1]
numbers = torch.arange(1000.0, device=device, requires_grad=True)
numbers.square().sum().backward()
assert numbers.grad is not None and numbers.grad.sum().item() == 999000.0
print(f"computed on {device}", flush=True)
if "stay" in sys.argv:
    signal.pause()
