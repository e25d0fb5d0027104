"""Ends a training that updates a module, such as an EMA, which is neither part of the model nor in `extra`.

A restart would give that module its initial weights again. It is noticed if a parameter changes in two steps in a row,
soon after the loop's start. A plain copy of the model is no state, and a module with an optimizer of its own may belong
to another training. A training that an earlier release has begun is left alone.
"""

from __future__ import annotations

import gc

import torch
from torch.distributed.tensor import DTensor

from slurm_ft.train.replicas.optimizer.partial_states import is_scheduler_or_scaler
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.runtime import refusal
from slurm_ft.train.state.shards import local_shard, parameters_of
from slurm_ft.train.state.training_state import Values

SAMPLED_STEPS = (2, 3, 4)
"""Counted from the loop's start in this process. A script may create its EMA in the first."""
SAMPLE_SIZE = 16
CAUSE = (
    "the loop updates the weights of a second module ({}), such as an EMA, which is neither in the model nor in "
    "optimizer.extra, so a restart would reset them"
)
HINT = (
    'write `optimizer.extra["ema"] = that_module` before the loop, update it in all ranks, and start the training '
    "again in a new --run-dir"
)

Samples = dict[torch.Tensor, torch.Tensor]
"""The first values of each parameter, in host memory."""


class StrayWeights:
    """Samples the parameters outside the training state. It waits for the device only if there are any."""

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        self._steps = 0
        self._owners: dict[torch.Tensor, str] = {}  # the parameters that keep changing, with their module's class
        self._samples: Samples = {}
        self._model_samples: list[torch.Tensor] = []

    def after_step(self) -> None:
        self._steps += 1
        if self._steps == SAMPLED_STEPS[0] and self._state.is_checked:
            self._owners = _stray_parameters(self._state)
        if not self._owners:
            return
        samples = _sample(list(self._owners))
        changed = [each for each in samples if each not in self._samples or _differ(samples[each], self._samples[each])]
        self._owners = {each: self._owners[each] for each in changed}
        self._samples = samples
        if self._steps == SAMPLED_STEPS[0] or not changed:
            return
        # Two steps of the model, because a copy may precede or follow the update.
        self._model_samples += _sample(list(self._state.model.parameters())).values()
        if self._steps == SAMPLED_STEPS[-1]:
            self._judge()

    def _judge(self) -> None:
        for parameter, owner in self._owners.items():
            sample = self._samples[parameter]
            if all(_differ(sample, original) for original in self._model_samples):
                refusal.end_run(CAUSE.format(owner), HINT)
                break
        self._owners = {}
        self._samples = {}


def _stray_parameters(state: ReplicatedState) -> dict[torch.Tensor, str]:
    """Returns them with the class of their largest module, or none if an object in `extra` may hold them."""
    declared = [state.model]
    for part in state.extra.values():
        if isinstance(part, torch.nn.Module):
            declared.append(part)
        elif not is_scheduler_or_scaler(part) and not isinstance(part, torch.utils.data.DataLoader | Values):
            return {}
    known = {parameter for module in declared for parameter in module.parameters()}
    # `isinstance` would ask each object for its `__class__`, which makes lazy proxies warn or load.
    kinds = torch.nn.Module, torch.optim.Optimizer
    objects = [value for value in gc.get_objects() if issubclass(type(value), kinds)]
    # By their attributes, because an object may be a mere wrapper, or not initialized.
    optimizers = [each for each in objects if isinstance(each, torch.optim.Optimizer) and "param_groups" in vars(each)]
    modules = [each for each in objects if isinstance(each, torch.nn.Module) and "_modules" in vars(each)]
    known.update(parameter for optimizer in optimizers for parameter in parameters_of(optimizer))
    # torch's own methods, because these modules may be of any library that uses the names otherwise.
    inner = {id(child) for module in modules for child in torch.nn.Module.children(module)}
    roots = [module for module in modules if id(module) not in inner]
    owners = {each: type(root).__name__ for root in roots for each in torch.nn.Module.parameters(root)}
    return {parameter: owner for parameter, owner in owners.items() if parameter not in known}


def _sample(parameters: list[torch.Tensor]) -> Samples:
    samples = {}
    for parameter in parameters:
        if type(parameter) not in (torch.nn.Parameter, DTensor):  # such as a quantized or a lazy one
            continue
        shard = local_shard(parameter)
        is_plain = type(shard) is torch.Tensor and shard.layout is torch.strided and shard.is_floating_point()
        # FSDP frees the memory of a parameter that it has gathered.
        if is_plain and not shard.is_meta and shard.is_contiguous() and shard.untyped_storage().size():
            samples[parameter] = shard.view(-1)[:SAMPLE_SIZE].to("cpu", copy=True)
    return samples


def _differ(sample: torch.Tensor, other: torch.Tensor) -> bool:
    """Compares the bits in the dtype of `sample`, so that NaN equals itself."""
    return not torch.equal(sample.view(torch.uint8), other.to(sample.dtype).view(torch.uint8))
