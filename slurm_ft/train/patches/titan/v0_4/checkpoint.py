"""torchtitan 0.4's CheckpointManager with the constructor and the loading methods of 0.3."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch.distributed.checkpoint as dcp
from torchtitan.components import checkpointer
from torchtitan.components.checkpointer import DATALOADER, MODEL

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import require

State = dict[str, Any]


class CheckpointManager(checkpointer.CheckpointManager):  # type: ignore[misc]
    @dataclass(kw_only=True, slots=True)
    class Config(checkpointer.CheckpointManager.Config):  # type: ignore[misc]
        enable: bool = True
        """False stands for `checkpointer=None`. The other fields then still describe the final model."""

    def __init__(self, config: Config, *, dataloader: Any, states: State, **parts: Any) -> None:
        with applying("checkpoint_hooks"):
            require(super(), "_states_to_load", "_load_checkpoint")
        super().__init__(config, ema=None, extra_states={**states, DATALOADER: dataloader}, **parts)

    def dcp_load(self, state_dict: State, checkpoint_id: str, from_hf: bool, from_quantized: bool) -> None:
        """Loads a checkpoint into a flattened state, in place."""
        model = self.states[MODEL]
        if from_hf:
            super()._load_checkpoint({MODEL: model}, checkpoint_id, from_hf=True, from_quantized=from_quantized)
        else:
            dcp.load(state_dict, checkpoint_id=checkpoint_id)
            model.load_state_dict(state_dict)

    def _states_to_load(self, model_only: bool) -> Any:
        return self._flattened_model_states_sd(super()._states_to_load(model_only))

    def _load_checkpoint(self, states: State, checkpoint_id: str, *, from_hf: bool, from_quantized: bool) -> None:
        self.dcp_load(states, checkpoint_id, from_hf, from_quantized)
