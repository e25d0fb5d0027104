"""torchtitan's CheckpointManager with the loading methods of 0.3."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch.distributed.checkpoint as dcp
from torchtitan.components import checkpointer
from torchtitan.components.checkpointer import DATALOADER, MODEL

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.titan.engine.release import release
from slurm_ft.train.patches.wrapping import require

State = dict[str, Any]


def checkpointed(trainer: Any) -> State:
    return {"ema": None, "extra_states": {"train_state": trainer, DATALOADER: trainer.dataloader}}


class CheckpointManager(checkpointer.CheckpointManager):  # type: ignore[misc]
    @dataclass(kw_only=True, slots=True)
    class Config(checkpointer.CheckpointManager.Config):  # type: ignore[misc]
        enable: bool = True
        """False stands for `checkpointer=None`. The other fields then still describe the final model."""

    _loading: Any
    """The model, or the part of it that the current load is for."""

    def __init__(self, config: Config, **parts: Any) -> None:
        with applying("checkpoint_hooks"):
            require(super(), "_states_to_load", "_load_checkpoint", "_is_resumable_checkpoint")
        super().__init__(config, **parts)

    def load_from(self, path: str) -> None:
        release.load_unsaved_weights(self)
        self._load_checkpoint(self._states_to_load(False), path, from_hf=False, from_quantized=False)

    def is_loading(self, name: str) -> bool:
        selects = getattr(self._loading, "state_dict_key_filter", None)
        return selects is None or bool(selects(name))

    def dcp_load(self, state_dict: State, checkpoint_id: str, from_hf: bool, from_quantized: bool) -> None:
        """Loads a checkpoint into a flattened state, in place."""
        if from_hf:
            super()._load_checkpoint({MODEL: self._loading}, checkpoint_id, from_hf=True, from_quantized=from_quantized)
        else:
            dcp.load(state_dict, checkpoint_id=checkpoint_id)
            self._loading.load_state_dict(state_dict)

    def _load_checkpoint(self, states: State, checkpoint_id: str, *, from_hf: bool, from_quantized: bool) -> None:
        self._loading = states[MODEL]
        self.dcp_load(self._flattened_model_states_sd(states), checkpoint_id, from_hf, from_quantized)

    def _is_resumable_checkpoint(self, checkpoint_dir: str) -> bool:
        """The initial weights may have further formats, so `dcp_load` judges those."""
        return checkpoint_dir == self.initial_load_path or bool(super()._is_resumable_checkpoint(checkpoint_dir))
