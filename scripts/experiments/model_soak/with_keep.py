"""A loop with `keep`, dropout, a shuffled loader, AdamW and a schedule. Under torchrun it does not import slurm-ft.

python with_keep.py ddp|fsdp FOLDER PAUSE

Each step sleeps for PAUSE seconds, in several places, so that faults strike in all its phases.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from records import EVALUATION_STEPS, GROUP_TIMEOUT, Recorder
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

IS_PROTECTED = "SLURM_FT_RUN" in os.environ
EXAMPLES = 204

if IS_PROTECTED:
    from slurm_ft.train import keep, report


def build_model(layout: str) -> nn.Module:
    model = nn.Sequential(nn.Linear(16, 64), nn.Dropout(0.2), nn.GELU(), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 2))
    if layout == "ddp":
        return DistributedDataParallel(model)
    fully_shard(model[3])
    return fully_shard(model)


def evaluate(model: nn.Module, inputs: torch.Tensor, is_last: bool) -> bool:
    """Returns whether any rank wants to end the training."""
    model.eval()
    with torch.no_grad():
        model(inputs)
    model.train()
    votes = torch.tensor(int(is_last))
    dist.all_reduce(votes)
    return bool(votes)


def train(layout: str, recorder: Recorder, pause: float) -> None:
    torch.manual_seed(0)
    data = TensorDataset(torch.arange(EXAMPLES), torch.randn(EXAMPLES, 16), torch.randn(EXAMPLES, 2))
    model = build_model(layout)
    parameters = list(model.parameters())
    optimizer = torch.optim.AdamW(parameters, lr=1e-3)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9995)
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=4, sampler=sampler)
    torch.manual_seed(100 + dist.get_rank())  # so that another rank's RNG state gives other weights

    kept = keep(model, optimizer, extra={"schedule": schedule}) if IS_PROTECTED else None
    if kept:
        kept.restore()
    step = kept.count if kept else 0
    for epoch in itertools.count(kept.epoch if kept else 0):
        sampler.set_epoch(epoch)
        for numbers, inputs, targets in kept.batches(loader) if kept else loader:
            # This precedes the step, so that a restart after the end of the training ends it again.
            if step and step % EVALUATION_STEPS == 0 and evaluate(model, inputs, recorder.is_last(step)):
                if kept:
                    kept.close()
                return
            loss = nn.functional.mse_loss(model(inputs), targets)
            time.sleep(pause / 2)
            loss.backward()
            with kept.step() if kept else contextlib.nullcontext():
                optimizer.step()
                time.sleep(pause / 4)
                schedule.step()
                step += 1
                recorder.update(step, parameters, numbers.tolist())
            optimizer.zero_grad()
            if kept:
                report(step=step)
            time.sleep(pause / 4)


def main(layout: str, folder: str, pause: str) -> None:
    recorder = Recorder(Path(folder))
    dist.init_process_group("gloo", timeout=timedelta(seconds=GROUP_TIMEOUT))
    train(layout, recorder, float(pause))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
