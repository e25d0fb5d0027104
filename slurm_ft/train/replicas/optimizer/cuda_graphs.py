"""Refuses a backward pass that is replayed from a CUDA graph.

A replay writes to the gradients of its capture, and never assigns `.grad` again. A failed step, a heal and a
GlobalBatchLoader all discard those gradients, so the model would stop learning without an error.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.torch_internals import has_captured_cuda_graph

MAX_STEPS = 3
"""How many steps in a row may go without autograd. A script may skip the backward pass of a bad batch."""


class GraphGuard:
    """Watches autograd once the process has captured a graph. Graphs whose gradients pass through it are harmless."""

    def __init__(self) -> None:
        self._watched: set[torch.Tensor] = set()
        self._steps_without_autograd = 0

    def before_update(self, parameters: Iterable[torch.Tensor]) -> None:
        """Raises UsageError if autograd has given no parameter a gradient for too many steps."""
        if not has_captured_cuda_graph():
            return
        if self._steps_without_autograd >= MAX_STEPS:
            raise UsageError(
                "ReplicatedOptimizer does not support a backward pass that is replayed from a CUDA graph",
                "call backward() outside the graph, or use torch.cuda.make_graphed_callables",
            )
        self._steps_without_autograd += 1
        for parameter in parameters:
            if parameter.requires_grad and parameter not in self._watched:
                parameter.register_post_accumulate_grad_hook(self._on_gradient)
                self._watched.add(parameter)

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        self._steps_without_autograd = 0
