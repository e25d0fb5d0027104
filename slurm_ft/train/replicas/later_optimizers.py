"""Refuses an optimizer that updates DiLoCo's model after the inner optimizer, with gradients of the same backward pass.

A sync step runs within the inner optimizer's step and clears the gradients, so the other would lose that update.
LocalSGD leaves the gradients alone, and needs no such check.
"""

from __future__ import annotations

import weakref
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import gradients, observer
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.torchft_internals import SyncView, fragments
from slurm_ft.train.state.shards import parameters_of

_orders: weakref.WeakSet[_StepOrder] = weakref.WeakSet()


def refuse_later_optimizers(diloco: Any) -> None:
    """Call it before entering the DiLoCo's context."""
    order = _StepOrder(diloco)
    torchft_patches.set_sync_hook(diloco, order.after_inner_step)
    _orders.add(order)
    gradients.after_backward.subscribe(_after_backward)
    observer.before_update.subscribe(_before_update)


class _StepOrder:
    """Judges each optimizer by its first step, so later steps cost nothing for each parameter."""

    def __init__(self, diloco: Any) -> None:
        self._sync = SyncView(diloco)
        self._hook = self._sync.step_hook
        # By ID, because an optimizer need not be hashable.
        self._judged: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._has_stepped = False
        self._is_resumed = False
        self.follows_inner_step = False
        """Whether the inner optimizer has stepped since the last backward pass."""

    def after_inner_step(self, *hook_args: Any) -> None:
        if not self._has_stepped:  # before a heal can change the step
            self._is_resumed = self._sync.manager.current_step() > 0
        self._has_stepped = True
        self.follows_inner_step = False  # the outer optimizer steps within the hook
        self._hook(*hook_args)
        self.follows_inner_step = True

    def before_update(self, optimizer: Any) -> None:
        if optimizer is self._sync.inner_optimizer or id(optimizer) in self._judged:
            return
        if self.follows_inner_step and self._updates_model(optimizer):
            self._refuse(type(optimizer).__name__)
        self._judged[id(optimizer)] = optimizer

    def _updates_model(self, optimizer: Any) -> bool:
        updated = set(parameters_of(optimizer))
        return any(not updated.isdisjoint(part.module.parameters()) for part in fragments(self._sync.target))

    def _refuse(self, name: str) -> None:
        inner = type(self._sync.inner_optimizer).__name__
        text = f"{name} steps after DiLoCo's inner optimizer ({inner}), so it loses its update in each sync step"
        hint = f"move the step() of {name} before that of the inner optimizer"
        if not self._is_resumed:
            raise UsageError(text, hint)
        warn("later_optimizer", f"{text}; {hint}")


def _after_backward() -> None:
    for order in list(_orders):
        order.follows_inner_step = False


def _before_update(optimizer: Any, step: int) -> None:
    for order in list(_orders):
        order.before_update(optimizer)
