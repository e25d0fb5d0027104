"""Monkey patches of torchtitan. registry.py lists what each one protects against."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.patches.wrapping import wrap


@applying("synchronous_quorum")
def patch_synchronous_quorum(module: Any) -> None:
    """Makes the trainer get its quorum before the forward pass. `module` is torchtitan.experiments.torchft.manager."""

    @wrap("synchronous_quorum", module.TorchFTManager, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        with applying("synchronous_quorum"):
            if self._manager is not None:
                ManagerView(self._manager).use_async_quorum = False


@applying("peer_state")
def patch_peer_state(module: Any, make_state: Callable[..., Any]) -> None:
    """Replaces the state that healing peers receive. `module` is torchtitan.experiments.torchft.checkpoint.

    torchtitan's own state has the initial learning rate, and exists only if checkpoints are enabled. Reading it is a
    collective, although some ranks of the donor may have no peer to heal.
    """

    @wrap("peer_state", module.TorchFTCheckpointManager, "__init__")
    def init(original: Any, self: Any, *args: Any, **parts: Any) -> None:
        original(self, *args, **parts)
        with applying("peer_state"):
            manager = self.ft_manager  # a torchft Manager, despite the name
            if manager is None or parts.get("ema") is not None:  # only torchtitan's state has the averaged weights
                return
            for functions in (manager._load_state_dict_fns, manager._user_state_dicts):
                functions.pop("set_state_dict_fns", None)
            trainer = parts["states" if "states" in parts else "extra_states"]["train_state"]
            state = make_state(parts["model_parts"], parts["optimizers"], parts["lr_schedulers"], trainer)
            load = state.load_state_dict
            if hasattr(trainer, "optim_step"):
                load = _keeping_healed_step(trainer, load)
            manager.register_state_dict_fn("titan", load, state.state_dict)


def _keeping_healed_step(engine: Any, load: Callable[[Any], None]) -> Callable[[Any], None]:
    """Returns `load` for a training engine, which would overwrite a step that is loaded during its optimizer step."""
    healed_steps: list[int] = []

    def load_and_note(state: Any) -> None:
        load(state)
        healed_steps.append(engine.num_completed_steps)

    @wrap("peer_state", engine, "optim_step")
    def optim_step(original: Any) -> Any:
        healed_steps.clear()
        result = original()
        if healed_steps:  # the donor was in its optimizer step too, and had not counted it yet
            engine.num_completed_steps = healed_steps[-1] + 1
        return result

    return load_and_note
