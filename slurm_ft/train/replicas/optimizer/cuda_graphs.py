"""Guards the gradients against CUDA graphs, which write to the same memory in each replay.

A replay of a whole backward pass never assigns `.grad` again. A failed step, a heal and a GlobalBatchLoader all discard
the gradients, so the model would stop learning without an error. Such a graph is refused.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.torch_internals import has_captured_cuda_graph, is_view

MAX_STEPS = 3
"""How many steps in a row may go without autograd. A script may skip the backward pass of a bad batch."""


class GraphGuard:
    """Watches autograd once the process has captured a graph. Graphs whose gradients pass through it are harmless."""

    def __init__(self) -> None:
        self._watched: set[torch.Tensor] = set()
        self._steps_without_autograd = 0
        self._last_gradient: Callable[[], torch.Tensor | None] = lambda: None

    def before_update(self, parameters: Iterable[torch.Tensor]) -> None:
        """Raises UsageError if neither autograd nor the script has given a parameter a gradient for too many steps."""
        if not has_captured_cuda_graph():
            return
        trainable = [parameter for parameter in parameters if parameter.requires_grad]
        self._notice_assignment(trainable)
        if self._steps_without_autograd >= MAX_STEPS:
            raise _refusal()
        self._steps_without_autograd += 1
        for parameter in trainable:
            if parameter not in self._watched:
                parameter.register_post_accumulate_grad_hook(self._on_gradient)
                self._watched.add(parameter)

    def _notice_assignment(self, parameters: Iterable[torch.Tensor]) -> None:
        """Counts a new `.grad`, such as a result of `torch.autograd.grad`, as autograd's."""
        gradient = next((parameter.grad for parameter in parameters if parameter.grad is not None), None)
        if gradient is not None and gradient is not self._last_gradient():
            self._steps_without_autograd = 0
            self._last_gradient = weakref.ref(gradient)

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        self._steps_without_autograd = 0


def check_not_capturing(parameter: torch.Tensor) -> None:
    """Raises UsageError during a capture, which would record the all-reduce of a communicator that a failure frees."""
    if parameter.is_cuda and torch.cuda.is_current_stream_capturing():
        raise _refusal()


def _refusal() -> UsageError:
    return UsageError(
        "ReplicatedOptimizer does not support a backward pass that is replayed from a CUDA graph",
        "call backward() outside the graph",
    )


def copy_gradients(parameters: Iterable[torch.Tensor]) -> None:
    """Gives each gradient memory of its own, so that another backward pass can add to it.

    With `make_graphed_callables`, autograd adopts the graph's buffer as `.grad`, and the next replay overwrites it.
    The gradients of FSDP and the views of DDP's buckets are copies already.
    """
    for parameter in parameters:
        gradient = parameter.grad
        if type(gradient) is torch.Tensor and not is_view(gradient):
            parameter.grad = gradient.clone()
