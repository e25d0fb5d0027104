"""Opens a training's entry of the journal in all ranks."""

from __future__ import annotations

import os
from typing import Any

import torch

from slurm_ft import env
from slurm_ft.train.recovery import identity, journal
from slurm_ft.train.runtime import collectives


def open_training(name: str, settings: Any, length: Any = None) -> journal.Training:
    """Returns the training that the caller starts. The arguments are parts of its `Identity`. A collective."""

    def claim() -> journal.Training:
        observed = identity.observe(name, [torch.initial_seed(), settings], length)
        claimed = journal.claim(observed, identity.released_key(name))
        claimed.hosts = hosts
        return claimed

    group = collectives.replica()
    hosts = group.collect(os.environ.get(env.HOST, ""))
    training = group.broadcast(claim)
    for each in (training, *training.others):
        each.is_writer = group.rank == 0
    return training
