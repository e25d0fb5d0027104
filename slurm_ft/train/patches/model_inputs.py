"""Observes what a training step passes to its model.

torch's forward hooks do not serve here: they are pickled and scripted with the model, and torch.compile traces them.
"""

from __future__ import annotations

import threading
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from slurm_ft.train.patches.compiler import never_compile
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import replace


def leaves_of(value: Any) -> list[Any]:
    """Returns the values inside nested containers."""
    return list(tree_leaves(value))


def tensors_in(value: Any) -> list[torch.Tensor]:
    """Leaves out subclasses, whose methods may run collectives."""
    return [leaf for leaf in tree_leaves(value) if type(leaf) is torch.Tensor]


class NextForward:
    """Waits for this thread's next forward pass with gradients. The patches are gone before the model runs.

    Attributes:
        inputs: The arguments of the outermost module, or None.
        batch: What a DataLoader has last yielded before that, or None.
    """

    def __init__(self) -> None:
        self.inputs: Any = None
        self.batch: Any = None
        self._thread = threading.get_ident()
        self._patches: list[tuple[type, str, Any, Any]] = []

    def start(self) -> None:
        with applying("model_inputs"):
            self._patch()

    def _patch(self) -> None:
        iterator = torch.utils.data.dataloader._BaseDataLoaderIter
        call = torch.nn.Module.__call__
        fetch = iterator.__next__

        def observed_call(module: Any, /, *args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or not self._on_call(module, (args, kwargs)):
                return call(module, *args, **kwargs)
            result = call(module, *args, **kwargs)
            self.start()
            return result

        def observed_fetch(batches: Any) -> Any:
            batch = fetch(batches)
            self.batch = batch
            return batch

        torch._dynamo.eval_frame.skip_code(observed_call.__code__)  # unlike never_compile, this spares the model
        self._patches = [
            (torch.nn.Module, "__call__", call, observed_call),
            (iterator, "__next__", fetch, observed_fetch),
        ]
        for owner, name, _, patch in self._patches:
            replace("model_inputs", owner, name, patch)

    def stop(self) -> None:
        while self._patches:
            owner, name, original, patch = self._patches.pop()
            if getattr(owner, name) is patch:  # otherwise somebody has applied another on top
                setattr(owner, name, original)

    def _on_call(self, module: torch.nn.Module, inputs: Any) -> bool:
        """Returns whether to wait on after this call, as after an evaluation or a transform of the data."""
        if not self._patches or threading.get_ident() != self._thread:
            return False
        self.stop()
        if not torch.is_grad_enabled():
            self.batch = None
            return True
        if next(torch.nn.Module.parameters(module), None) is None:
            return True
        self.inputs = inputs
        return False


never_compile(NextForward.start)
never_compile(NextForward._on_call)
