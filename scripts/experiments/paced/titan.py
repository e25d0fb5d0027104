"""A `titan` config with one Llama 3 layer, paced by clock.py. It changes no timeout."""

from __future__ import annotations

import os
from typing import Any

from paced.clock import Clock


def config() -> Any:
    from slurm_ft.train.config_registry import llama3_debugmodel

    result = llama3_debugmodel()
    result.model_spec.model.layers = result.model_spec.model.layers[:1]
    result.training.seq_len = 8
    result.training.local_batch_size = 1
    if "SLURM_FT_SOCKET" in os.environ:  # `submit` also loads the config, to check it
        pace(Clock())
    return result


def pace(clock: Clock) -> None:
    from slurm_ft.train.state.shards import local
    from slurm_ft.train.titan.trainer import Trainer

    one_pass = Trainer.forward_backward_step
    train_step = Trainer.train_step

    def slow_pass(self: Any, **batch: Any) -> Any:
        with clock.training_step():
            return one_pass(self, **batch)

    def traced_step(self: Any, batches: Any) -> None:
        manager = self.manager
        syncs = manager.syncs
        heals = manager.heals
        train_step(self, batches)
        if manager.syncs > syncs and manager.committed:
            weights = map(local, self.model_parts[0].parameters())
            clock.committed(manager.current_step(), manager.heals > heals, weights, training_step=self.step)

    Trainer.forward_backward_step = slow_pass
    Trainer.train_step = traced_step
