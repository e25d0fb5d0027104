"""Two torchft replicas. The plain variant trains the same batches under DDP, on the ranks of both."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING

import torch
from torch.nn.parallel import DistributedDataParallel

if TYPE_CHECKING:
    from slurm_ft.training_check.programs.workload import BATCH_SIZE, Workload, adamw
else:
    from workload import BATCH_SIZE, Workload, adamw

REPLICAS = 2
ABORT_DELAY = 1.0
"""Seconds after which the first replica is waiting in the all-reduce."""


class Examples:
    def __init__(self, work: Workload, ranks: int) -> None:
        self._work = work
        self._batches = ranks * work.task.steps

    def __len__(self) -> int:
        return self._batches * BATCH_SIZE

    def __getitem__(self, index: int) -> torch.Tensor:
        return self._work.batch(index // BATCH_SIZE)[index % BATCH_SIZE]


def train_plainly(work: Workload, model: DistributedDataParallel) -> None:
    optimizer = adamw(model)
    for step in range(1, work.task.steps + 1):
        work.step = step
        inputs = work.batch((step - 1) * work.ranks + work.rank)
        model(inputs.to(work.device))["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        work.updated(model)


def abort_all_reduce(work: Workload) -> None:
    """The second replica comes late. Meanwhile the first does what `slurm-ft inject --kind comm-abort` does."""
    from slurm_ft.faults.in_rank import abort_communication

    if work.replica > 0:
        time.sleep(2 * ABORT_DELAY)
    elif work.rank == 0:
        threading.Timer(ABORT_DELAY, abort_communication).start()


def train_replicated(work: Workload, model: DistributedDataParallel) -> None:
    from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer

    optimizer = ReplicatedOptimizer(model, adamw(model))
    ranks = REPLICAS * work.ranks
    loader = GlobalBatchLoader(Examples(work, ranks), BATCH_SIZE, optimizer, ranks * BATCH_SIZE, shuffle=False)
    abort_step = work.task.abort_step
    while optimizer.current_step() < work.task.steps:
        for inputs in loader:
            work.step = optimizer.current_step() + 1
            if work.step == abort_step:
                abort_step = 0
                abort_all_reduce(work)
            model(inputs.to(work.device))["loss"].backward()
        if optimizer.step():
            work.step = optimizer.current_step()  # a restarted replica has just received it
            work.updated(model)


def main() -> None:
    work = Workload()
    model = DistributedDataParallel(work.model(dropout=0.0).to(work.device))
    (train_replicated if work.task.is_protected else train_plainly)(work, model)
    work.finish()


if __name__ == "__main__":
    main()
