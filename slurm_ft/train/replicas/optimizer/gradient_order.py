"""Keeps the order of a step as it is under DDP: all backward passes, then the average, then the clipping.

torch's clipping functions start the average. That commits the step, so a gradient that comes later would reach only
this replica's weights, and is refused. The same holds after the loop over a GlobalBatchLoader.

A training that began without these rules goes on as it was, with a warning, because its resume must not be refused.
"""

from __future__ import annotations

import itertools
import threading
import weakref
from collections.abc import Hashable, Iterator
from typing import Protocol

import torch
from torch.distributed.tensor import DTensor

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import gradients
from slurm_ft.train.patches.torch_internals import dtensor_shard, memory_key, write_count
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.runtime import refusal

OWN_CLIPPING = "To clip each replica's own gradient, pass clips_average=False to ReplicatedOptimizer"

_watching_backward: weakref.WeakSet[GradientOrder] = weakref.WeakSet()
_watching_clipping: weakref.WeakSet[GradientOrder] = weakref.WeakSet()


class Step(Protocol):
    """The part of step.py's Step that GradientOrder uses."""

    state: ReplicatedState
    global_batch: bool
    loop_total: int | None

    @property
    def is_concluded(self) -> bool: ...

    def average(self) -> None: ...

    def finish(self) -> None: ...


class GradientOrder:
    """Follows the script through a step. In a step that keeps the order, it never waits for the device.

    Attributes:
        clip_has_averaged: Whether a clipping function has started the average of this step.
    """

    def __init__(self, step: Step) -> None:
        self._step: Step = weakref.proxy(step)  # a cycle would keep the Manager alive
        self.clip_has_averaged = False
        self._clipped_last_step = False
        self._iteration_has_step = False  # an iteration of `optimizer.steps` has taken its step
        # The rest is about the current step.
        self._has_backward = False
        self._has_probed = False  # the script has taken a norm between two steps, as it seemed
        self._was_zeroed = False  # after the average
        self._has_late_gradient = False
        self._loader_thread: int | None = None
        self._before_late_pass: list[tuple[torch.Tensor | None, int]] | None = None

    def watch_backward(self) -> None:
        _watching_backward.add(self)
        gradients.before_backward.subscribe(_before_backward)
        gradients.after_backward.subscribe(_after_backward)

    def watch_clipping(self) -> None:
        self.watch_backward()
        _watching_clipping.add(self)
        gradients.clipping.is_reported = True
        gradients.before_clip.subscribe(_before_clip)
        gradients.before_norm.subscribe(_before_norm)

    def _parameters(self) -> Iterator[torch.Tensor]:
        groups = [group for optimizer in self._step.state.optimizers for group in optimizer.param_groups]
        return itertools.chain.from_iterable(group["params"] for group in groups)

    def _has_no_gradient(self) -> bool:
        return all(parameter.grad is None for parameter in self._parameters())

    def _refuse(self, text: str, hint: str) -> None:
        if self._step.state.is_checked:
            refusal.raise_and_end_run(text, hint)
        warn("gradient_order", f"{text}; {hint}")

    # -- the course of a step

    def on_iteration(self) -> None:
        self._iteration_has_step = False
        self._has_backward = False
        self._has_probed = False

    def on_averaged(self) -> None:
        self._was_zeroed = False
        gradients.clipping.is_reported = False

    def on_loader_end(self) -> None:
        self.on_averaged()
        self._loader_thread = threading.get_ident()

    def on_zero_grad(self) -> None:
        self._was_zeroed = True

    def on_finish(self) -> None:
        self._iteration_has_step = self._step.loop_total is not None
        self._has_probed = False
        self._clipped_last_step = self.clip_has_averaged
        self.clip_has_averaged = False
        self._has_backward = False
        self._has_late_gradient = False
        self._loader_thread = None
        gradients.clipping.is_reported = True

    def check_before_step(self) -> None:
        """Raises UsageError if the script has changed the gradients on the wrong side of the average."""
        if self._has_probed and not self._step.is_concluded:
            self._refuse(
                "the gradients of an additional step were clipped before they were averaged across replicas",
                "call optimizer.average_gradients() before the clipping, in a step that is the second of its "
                "iteration, or that does without the GlobalBatchLoader",
            )
        ran_ahead_in_thread = self._loader_thread not in (None, threading.get_ident())
        if self._has_late_gradient or ran_ahead_in_thread:
            self._refuse(
                "a backward pass did not end within the loop over the GlobalBatchLoader, so its gradient was not "
                "averaged",
                "iterate over the loader itself, without a prefetcher that reads ahead (pass it num_workers and "
                "pin_memory instead), and call every backward() inside that loop, also that of a penalty",
            )

    # -- clipping

    def before_clip(self, parameters: list[torch.Tensor]) -> None:
        """Averages the gradients, if some of these parameters are the optimizer's."""
        step = self._step
        if step.is_concluded or set(map(id, parameters)).isdisjoint(map(id, self._parameters())):
            return
        if step.state.buffers is not None:
            self._refuse(
                "the gradients were clipped inside the loop over the GlobalBatchLoader, before they are averaged",
                "write `for batch in loader` in each step, not `next()`, and clip between that loop and "
                f"optimizer.step(). {OWN_CLIPPING}",
            )
        elif self._is_between_steps():
            self._has_probed |= self._has_backward
        # A replica that has left out the backward pass of a bad batch must still clip as its peers do.
        elif self._has_backward or (self._clipped_last_step and self._has_no_gradient()):
            self._average()

    def before_norm(self, tensors: list[torch.Tensor]) -> None:
        """Averages the gradients, if some of them are among these tensors."""
        step = self._step
        if step.is_concluded or step.state.buffers is not None or not self._has_backward:
            return
        before = [(parameter, parameter.grad) for parameter in step.state.optimized()]
        own = {_identity(gradient) for _, gradient in before if gradient is not None}
        given = set(map(_identity, tensors))
        if own.isdisjoint(given):
            return
        if self._is_between_steps():
            self._has_probed = True
            return
        self._average()
        # The script has collected the tensors already, but a heal replaces them, and a peer may have more gradients.
        for parameter, gradient in before:
            average = parameter.grad
            if average is gradient:
                continue
            if gradient is None:
                tensors += [average] if own <= given else []
            elif average is None:
                gradient.zero_()
            else:
                parameter.grad = gradient.copy_(average)

    def _is_between_steps(self) -> bool:
        """Returns whether gradients serve only for a measurement now, so that their norm must not start a step."""
        return self._iteration_has_step or self._step.global_batch

    def _average(self) -> None:
        if not self._step.state.is_checked:
            text = "this training began with a release in which each replica clips its own gradient, and goes on so"
            warn("own_clipping", f"{text}; to clip the average, call optimizer.average_gradients() first")
            return
        self._step.average()
        self.clip_has_averaged = True
        self.on_averaged()

    # -- backward passes, of any model

    def before_backward(self) -> None:
        """Ends a step that the script has skipped, or else prepares to notice a gradient that comes too late."""
        self.end_skipped_step()
        self._before_late_pass = None
        if self.clip_has_averaged or self._loader_thread is not None:
            self._before_late_pass = [(each.grad, _writes(each.grad)) for each in self._parameters()]

    def end_skipped_step(self) -> None:
        """Ends the step if the script has dropped its clipped gradient, as all replicas do with their equal norms."""
        is_own_loop = self._step.loop_total is None  # `optimizer.steps` ends the step with its iteration
        if self.clip_has_averaged and is_own_loop and (self._was_zeroed or self._has_no_gradient()):
            self._step.finish()

    def after_backward(self) -> None:
        self._has_backward = True
        before = self._before_late_pass
        self._before_late_pass = None
        if before is None:
            return
        pairs = zip(self._parameters(), before, strict=True)
        if all(each.grad is gradient and _writes(gradient) == writes for each, (gradient, writes) in pairs):
            return
        if self.clip_has_averaged:
            raise UsageError(
                "backward() was called after clip_grad_norm_, clip_grad_value_ or get_total_norm in the same step, "
                "but these have already averaged the gradients across replicas",
                f"call them after the step's last backward pass. {OWN_CLIPPING}",
            )
        self._has_late_gradient = True  # harmless if the script skips optimizer.step()


def _shard(tensor: torch.Tensor) -> torch.Tensor:
    return dtensor_shard(tensor) if isinstance(tensor, DTensor) else tensor


def _identity(tensor: torch.Tensor) -> Hashable:
    shard = _shard(tensor)
    is_dense = type(shard) is torch.Tensor and shard.layout is torch.strided
    return memory_key(shard) if is_dense else id(tensor)


def _writes(gradient: torch.Tensor | None) -> int:
    """FSDP may add to a gradient or to its shard, which count their writes separately."""
    return 0 if gradient is None else write_count(gradient) + write_count(_shard(gradient))


def _before_backward() -> None:
    for order in list(_watching_backward):
        order.before_backward()


def _after_backward() -> None:
    for order in list(_watching_backward):
        order.after_backward()


def _before_clip(parameters: list[torch.Tensor]) -> None:
    for order in list(_watching_clipping):
        order.before_clip(parameters)


def _before_norm(tensors: list[torch.Tensor]) -> None:
    for order in list(_watching_clipping):
        order.before_norm(tensors)
