"""Uses the internals of DistributedDataParallel for just-in-time checkpoints."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch


def synchronized_parameters(wrapper: Any) -> list[torch.Tensor]:
    """Returns the parameters that a DistributedDataParallel keeps equal in its ranks after every update."""
    hooks = [getattr(hook, "__name__", "") for hook, _ in getattr(wrapper, "_comm_hooks", ())]
    if "post_localSGD_hook" in hooks:
        return []
    return [p for name, p in wrapper.module.named_parameters() if name not in wrapper.parameters_to_ignore]


def allows_uneven_inputs(wrapper: Any) -> bool:
    """Returns whether the script uses `join`, so that ranks may make different numbers of updates."""
    return bool(wrapper._join_config.enable)


class GradientOrder:
    """Records the order in which gradients become ready in the first backward pass.

    DDP arranges its buckets in this order from the second pass on. With more than two ranks, the buckets determine the
    order of summation, so a restarted process would round differently in its first pass.
    """

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        self._parameters = [p for p in synchronized_parameters(wrapper) if p.requires_grad]
        self._ready: dict[int, None] = {}
        sparse = any(getattr(module, "sparse", False) is True for module in wrapper.modules())
        self._applies = not (wrapper.find_unused_parameters or wrapper.static_graph or sparse)
        self._handles = [
            parameter.register_post_accumulate_grad_hook(functools.partial(self._record, index))
            for index, parameter in enumerate(self._parameters if self._applies else ())
        ]

    def _record(self, index: int, _: torch.Tensor) -> None:
        self._ready.setdefault(index)

    @property
    def indexes(self) -> list[int]:
        return list(self._ready)

    def stop(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    def replay(self, indexes: Sequence[int]) -> None:
        """Runs a backward pass that does nothing but produce gradients in the given order. A collective."""
        if not self._applies or not indexes or len(indexes) != len(self._parameters):
            return
        # As in DDP's forward pass. An earlier replay, for the previous training of this model, has left its order.
        self._wrapper.reducer._rebuild_buckets()
        self._wrapper.reducer.prepare_for_forward()
        self._wrapper.reducer.prepare_for_backward([])
        with torch.enable_grad():
            total: Any = sum(self._parameters[index].sum().real for index in reversed(indexes))
            (0 * total).backward()
        self._wrapper.zero_grad(set_to_none=True)
