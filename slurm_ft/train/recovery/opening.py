"""Opens a training's entry of the journal in all ranks."""

from __future__ import annotations

from typing import Any

import torch

from slurm_ft.train.recovery import identity, journal
from slurm_ft.train.runtime import collectives


def open_training(name: str, settings: Any, length: Any = None) -> journal.Training:
    """Returns the training that the caller starts. The arguments are parts of its `Identity`. A collective."""

    def claim() -> journal.Training:
        observed = identity.observe(name, [torch.initial_seed(), settings], length)
        return journal.claim(observed, identity.released_key(name))

    group = collectives.replica()
    training = group.broadcast(claim)
    for each in (training, *training.others):
        each.is_writer = group.rank == 0
    return training
