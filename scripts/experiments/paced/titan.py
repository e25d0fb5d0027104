"""A `titan` config with one narrow Llama 3 layer, paced by clock.py and rates.py. It changes no timeout."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import torch
from narrow_llama import narrow

from paced.analysis import TOKENS_PER_STEP
from paced.clock import Clock
from paced.rates import Rates, wrap
from slurm_ft.train.config_registry import llama3_debugmodel
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.state.shards import local
from slurm_ft.train.titan.trainer import Trainer


def config() -> Any:
    result = llama3_debugmodel(seq_len=TOKENS_PER_STEP)
    model = upstream.model_config(result)
    model.layers = model.layers[:1]
    narrow(model)
    upstream.use_sdpa(model)
    upstream.set_batch_size(result, 1)
    upstream.set_field(result, "activation_remat", None)
    upstream.set_field(result, "precision.param_dtype", "float32")
    if "SLURM_FT_SOCKET" in os.environ:  # `submit` also loads the config, to check it
        wrap(Trainer, "train", Pacer().train)
    return result


class Pacer:
    def __init__(self) -> None:
        self._clock = Clock()
        self._is_in_pass = False

    def train(self, original: Any, trainer: Trainer) -> None:
        self._trainer = trainer
        self._rates = Rates(sum(weight.nbytes for weight in self._weights()), self._clock.settings["transfer"])
        self._rates.slow_down_torch()
        self._rates.slow_down_transport(ManagerView(trainer.manager).transport)
        wrap(trainer.engine, "forward_backward", self._run_pass)
        wrap(trainer.manager, "allreduce", self._all_reduce)
        wrap(trainer, "train_step", self._record_commit)
        original(trainer)

    def _weights(self) -> Iterator[torch.Tensor]:
        return map(local, self._trainer.engine.model_parts[0].parameters())

    def _run_pass(self, original: Any, **batch: Any) -> Any:
        self._clock.start_pass()
        self._is_in_pass = True
        result = original(**batch)
        self._is_in_pass = False
        if self._trainer.sync is not None:  # an inner step checks its gradient at once
            self._clock.wait_for_gpu()
        return result

    def _all_reduce(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        if self._is_in_pass:
            self._clock.on_all_reduce_in_pass()
        else:
            self._clock.wait_for_gpu()
        return original(*args, **kwargs)

    def _record_commit(self, original: Any, batches: Any) -> None:
        manager = self._trainer.manager
        syncs = manager.syncs
        heals = manager.heals
        original(batches)
        if manager.syncs > syncs and manager.committed:
            more = {"training_step": self._trainer.step, "profile": self._rates.take_profile()}
            self._clock.committed(manager.current_step(), manager.heals > heals, self._weights(), **more)
