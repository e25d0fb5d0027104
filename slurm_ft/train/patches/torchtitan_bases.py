"""Subclasses that give public names to the private parts of torchtitan's components."""

from __future__ import annotations

from typing import Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
import torch
from torchtitan.experiments.torchft.manager import TorchFTManager

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.wrapping import require


class FTManagerBase(TorchFTManager):  # type: ignore[misc]
    """A TorchFTManager around an existing torchft Manager. None disables fault tolerance."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager


class CheckpointManagerBase(upstream.CheckpointManager):
    """A CheckpointManager that writes on every save(), with hooks for extra state and for the step to resume from."""

    destination = ""
    """If set, save() writes there, and not to the folder of its step."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        with applying("checkpoint_hooks"):
            require(super(), "_should_save", "_find_load_step", "_flattened_model_states_sd", "_create_checkpoint_id")

    def newest_step(self) -> int:
        """Returns the training step of the checkpoint to resume from, or -1."""
        raise NotImplementedError

    def extend_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the state to save or to load into, given torchtitan's flattened state."""
        raise NotImplementedError

    def path_of(self, step: int) -> str:
        """Returns the path or URL of the checkpoint of a training step."""
        return str(super()._create_checkpoint_id(step))

    def load_from(self, path: str) -> None:
        with torch.no_grad():
            super().load_from(path)

    def _create_checkpoint_id(self, *args: Any, **kwargs: Any) -> str:
        return self.destination or str(super()._create_checkpoint_id(*args, **kwargs))

    def _should_save(self, curr_step: int, last_step: bool = False) -> bool:
        return True

    def _find_load_step(self, folder: str = "") -> int:
        return self.newest_step()

    def _flattened_model_states_sd(self, state_dict: dict[str, Any] | None = None) -> dict[str, Any]:
        return self.extend_state(super()._flattened_model_states_sd(state_dict))
