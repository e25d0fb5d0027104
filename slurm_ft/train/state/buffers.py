"""Makes buffers, such as BatchNorm's statistics, independent of which replica computes which micro-batch.

Every micro-batch starts with the buffers of the previous step, and the step keeps what its first micro-batch made of
them. DDP does the same if it has a rank for each micro-batch.
"""

from __future__ import annotations

import itertools

import torch

from slurm_ft.train.state.shards import State, local_shard, module_buffers

MAX_BYTES = 256 << 20
"""Buffers are tracked up to this total size, smallest first. Larger ones are masks or quantized weights."""


class StepBuffers:
    """The values of a model's persistent buffers `before` a training step and `after` its first micro-batch."""

    def __init__(self, model: torch.nn.Module) -> None:
        # `get_buffer` cannot find a child with a dot in its name, as torchtitan's fragments have.
        self._modules = dict(model.named_modules())
        buffers = sorted(module_buffers(model).items(), key=lambda item: item[1].numel())
        totals = itertools.accumulate(buffer.numel() * buffer.element_size() for _, buffer in buffers)
        self._names = [name for (name, _), total in zip(buffers, totals, strict=True) if total <= MAX_BYTES]
        self.before = self.copy()
        self.after = self.before  # the same object until the first micro-batch is computed

    def live(self) -> State:
        return {name: self._buffer(name) for name in self._names}  # a module may replace the tensor

    def _buffer(self, name: str) -> torch.Tensor:
        owner, _, leaf = name.rpartition(".")
        return self._modules[owner].get_buffer(leaf)

    def copy(self) -> State:
        return {name: local_shard(buffer).clone() for name, buffer in self.live().items()}

    def assign(self, values: State) -> None:
        for name, value in values.items():
            local_shard(self._buffer(name)).copy_(value)

    def changed(self, device: torch.device) -> torch.Tensor:
        """Returns for each buffer whether `after` differs from `before`."""
        if self.after is self.before or not self._names:
            return torch.zeros(len(self._names), dtype=torch.bool, device=device)
        return torch.stack([(self.before[name] != self.after[name]).any().to(device) for name in self._names])
