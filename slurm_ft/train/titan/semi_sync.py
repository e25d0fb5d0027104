"""Sets up torchft's DiLoCo or LocalSGD for a `titan` replica.

A resume keeps DiLoCo's accumulated outer momentum. It takes the outer optimizer's settings from the current command,
and warns if they have changed.

tests/processes/train/test_titan.py compares a small Llama with DiLoCo in plain PyTorch, through a kill and a heal. The
weights agree to 1e-5 in float32 at every sync step.

DiLoCo's fragments divide the trainable parameters of a rank, so that each is in exactly one. A parameter in no fragment
would never be synchronized. One in two fragments diverges, because each outer optimizer takes the other's update for
progress and amplifies it. By default a fragment is a range of consecutive layers. Frozen parameters, as with LoRA, are
not synchronized.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
import torch
from torch import nn
from torchtitan.experiments.torchft.manager import maybe_semi_sync_training

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.replicas.local_sgd import retry_failed_syncs
from slurm_ft.train.state.shards import parameters_of
from slurm_ft.train.titan.replica import TitanReplica

logger = logging.getLogger(__name__)

SplitFunction = Callable[[nn.Module, Any, int], list[nn.Module]]
"""torchtitan's split by module name. It takes the model, the `fault_tolerance` section and the number of layers."""


def connect(trainer: TitanReplica) -> Any:
    """Returns a context that yields torchft's DiLoCo or LocalSGD, or else None."""
    tolerance = trainer.config.fault_tolerance
    parts = trainer.engine.model_parts
    if trainer.manager is None or tolerance.semi_sync_method is None:
        return contextlib.nullcontext()
    # A split by layer would leave a pipeline stage with empty fragments.
    by_module = None if trainer.engine.parallelism_context.pp_enabled else upstream.fragment_function(trainer.config)
    model = parts[0] if len(parts) == 1 else torch.nn.ModuleList(parts)
    if tolerance.semi_sync_method.lower() == "local_sgd":
        model = Fragment(model, taken=set())  # frozen weights may have 16 bits, in which their average would drift
    sync = maybe_semi_sync_training(
        tolerance,
        ft_manager=trainer.ft_manager,
        model=model,
        n_layers=len(getattr(trainer.engine.model_config, "layers", ())),
        optimizer=trainer.engine.optim.optimizers,
        fragment_fn=partial(split_into_fragments, by_module),
    )
    retry_failed_syncs(sync)
    for outer in (fragment.outer_optimizer for fragment in fragments(sync)):
        for group in outer.param_groups:
            group.update(lr=tolerance.outer_lr, momentum=tolerance.outer_momentum)
        # Zero momentum gives the same first step as none, and checkpoints and peers can load into it.
        for parameter in parameters_of(outer):
            outer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
    return sync


class Fragment(nn.Module):  # type: ignore[misc]
    """The trainable parameters of `module` that are not `taken`. They keep their names, which checkpoints store.

    Attributes:
        candidates: All parameters of `module`. Checkpoints of earlier releases have an entry for each.
    """

    def __init__(self, module: nn.Module, taken: set[nn.Parameter]) -> None:
        super().__init__()
        self.source = module  # the guard against NaN finds the buffers through it
        self.candidates = dict(module.named_parameters())
        self.owned = {
            name: parameter
            for name, parameter in self.candidates.items()
            if parameter.requires_grad and parameter not in taken
        }

    def named_parameters(self, *_: Any, **__: Any) -> Iterator[tuple[str, nn.Parameter]]:
        return iter(self.owned.items())


def split_into_fragments(
    by_module: SplitFunction | None, model: nn.Module, tolerance: Any, layers: int
) -> list[Fragment]:
    """Returns the fragments of `by_module` if none is empty. Otherwise the fragments take the parameters in turn."""
    count = tolerance.num_fragments
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if len(trainable) < count:
        text = f"this rank has {len(trainable)} trainable parameters for {count} fragments"
        raise UsageError(text, "lower --fragments")
    if count == 1:
        return _disjoint([model])
    if by_module is not None:
        try:
            return _disjoint(_completed(by_module(model, tolerance, layers), trainable))
        except ValueError as failure:  # torchtitan raises it for more fragments than layers
            if tolerance.module_fqns_per_model_fragment:
                hint = "check the module names, and list modules with tied weights in the same fragment"
                raise UsageError(f"fault_tolerance.module_fqns_per_model_fragment: {failure}", hint) from None
            logger.info("splitting the model by parameter instead of by layer: %s", failure)
    return _disjoint([nn.ParameterList(trainable[first::count]) for first in range(count)])


def _completed(modules: list[nn.Module], trainable: list[nn.Parameter]) -> list[nn.Module]:
    """Adds the parameters that no module has to the last one."""
    covered = {parameter for module in modules for parameter in module.parameters()}
    if rest := [parameter for parameter in trainable if parameter not in covered]:
        return [*modules[:-1], nn.ModuleList([modules[-1], nn.ParameterList(rest)])]
    return modules


def _disjoint(modules: list[nn.Module]) -> list[Fragment]:
    """Returns a fragment for each module. Raises ValueError if one would be empty.

    A tied parameter goes to the last module that has it. Checkpoints of earlier releases verify that one's momentum.
    """
    result = []
    for index, module in enumerate(modules):
        taken = {parameter for later in modules[index + 1 :] for parameter in later.parameters()}
        fragment = Fragment(module, taken)
        if not fragment.owned:
            raise ValueError(f"fragment {index} has no trainable parameter of its own")
        result.append(fragment)
    return result
