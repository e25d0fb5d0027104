"""Patches that let ReplicatedOptimizer observe the script's GradScaler and DataLoader."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap


class UnscaledByScaler:
    """A mixin for optimizer wrappers. GradScaler would otherwise leave unscaling to a wrapped fused optimizer, and set
    the scale on the wrapper, where that optimizer does not see it."""

    _step_supports_amp_scaling = False


@applying("grad_scaler")
def observe_grad_scalers(
    before_scale: Callable[[Any], None], before_unscale: Callable[[Any], None], after_step: Callable[[Any], None]
) -> None:
    """Adds callbacks to all GradScalers, even disabled ones. The first gets the scaler, the others the optimizer."""
    for scaler_class in (torch.amp.GradScaler, ShardedGradScaler):

        @wrap("grad_scaler", scaler_class, "scale")
        def scale(original: Any, self: Any, outputs: Any) -> Any:
            before_scale(self)
            return original(self, outputs)

        @wrap("grad_scaler", scaler_class, "unscale_")
        def unscale(original: Any, self: Any, optimizer: Any) -> None:
            before_unscale(optimizer)
            original(self, optimizer)

    @wrap("grad_scaler", torch.amp.GradScaler, "step")
    def step(original: Any, self: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(self, optimizer, *args, **kwargs)
        after_step(optimizer)
        return result


@applying("loader_prefetch")
def route_loaders(sampler_class: type[Any]) -> None:
    """Makes a DataLoader with workers and such a batch sampler iterate through the sampler's `deliver` method."""

    @wrap("loader_prefetch", torch.utils.data.DataLoader, "__iter__")
    def iterate(original: Any, self: Any) -> Iterator[Any]:
        routed = self.num_workers and isinstance(self.batch_sampler, sampler_class)
        batches: Iterator[Any] = self.batch_sampler.deliver(lambda: original(self)) if routed else original(self)
        return batches
