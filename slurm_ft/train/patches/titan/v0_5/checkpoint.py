"""torchtitan's CheckpointManager with public methods for loading."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch.distributed.checkpoint as dcp
from torchtitan.components import checkpointer
from torchtitan.components.checkpointer import DATALOADER, MODEL

from slurm_ft.train.patches import titan
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import require

State = dict[str, Any]


def checkpointed(trainer: Any) -> State:
    """Returns the arguments of a CheckpointManager that make it save the trainer's counters and data loader."""
    return {"ema": None, "extra_states": {"train_state": trainer, DATALOADER: trainer.dataloader}}


def load_unsaved_weights(manager: Any) -> None:
    """Loads the frozen weights that `model_param_checkpoint_type_map` leaves out of checkpoints."""
    frozen = manager._resume_base_model_view
    if frozen is not None:
        path, from_hf = manager._resolve_base()
        is_quantized = from_hf and manager.initial_load_in_hf_quantized
        manager._load_checkpoint({MODEL: frozen}, path, from_hf=from_hf, from_quantized=is_quantized)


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
        """Resumes from the checkpoint at `path`, which may be outside the configured directory."""
        titan.upstream.load_unsaved_weights(self)
        self._load_checkpoint(self._states_to_load(False), path, from_hf=False, from_quantized=False)

    def is_loading(self, name: str) -> bool:
        """Returns whether the current call of `load_flattened` is for this parameter or buffer."""
        selects = getattr(self._loading, "state_dict_key_filter", None)
        return selects is None or bool(selects(name))

    def load_flattened(self, state_dict: State, checkpoint_id: str, from_hf: bool, from_quantized: bool) -> None:
        """Loads a checkpoint into a flattened state, in place. Every load goes through this method."""
        if from_hf:
            super()._load_checkpoint({MODEL: self._loading}, checkpoint_id, from_hf=True, from_quantized=from_quantized)
        else:
            dcp.load(state_dict, checkpoint_id=checkpoint_id)
            self._loading.load_state_dict(state_dict)

    def _load_checkpoint(self, states: State, checkpoint_id: str, *, from_hf: bool, from_quantized: bool) -> None:
        self._loading = states[MODEL]
        self.load_flattened(self._flattened_model_states_sd(states), checkpoint_id, from_hf, from_quantized)

    def _is_resumable_checkpoint(self, checkpoint_dir: str) -> bool:
        """The initial weights may have further formats, so `load_flattened` judges those."""
        return checkpoint_dir == self.initial_load_path or bool(super()._is_resumable_checkpoint(checkpoint_dir))
