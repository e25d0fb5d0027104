"""Divides the trainable parameters of a rank among DiLoCo's fragments, so that each is in exactly one.

A parameter in no fragment would never be synchronized. One in two fragments diverges, because each outer optimizer
takes the other's update for progress and amplifies it.

By default a fragment is a range of consecutive layers. Frozen parameters, as with LoRA, are not synchronized.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

from torch import nn

from slurm_ft.errors import UsageError

logger = logging.getLogger(__name__)

SplitFunction = Callable[[nn.Module, Any, int], list[nn.Module]]
"""torchtitan's split by module name. It takes the model, the `fault_tolerance` section and the number of layers."""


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


def split(by_module: SplitFunction | None, model: nn.Module, tolerance: Any, layers: int) -> list[Fragment]:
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
