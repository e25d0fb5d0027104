"""Copies the large buffers at each commit, on their device. The small ones are part of each rank's own state.

Unlike parameters, buffers change between updates. A forward pass may write them, as to a queue or a codebook. DDP also
broadcasts them before each forward pass, and an aborted broadcast leaves garbage.
"""

from __future__ import annotations

from collections.abc import Collection

import torch

from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.training_state import BUFFER, TrainingState

MAX_BYTES = 1 << 30
"""Buffers are copied up to this total size, smallest first. Larger ones are masks or quantized weights, which do not
change, and whose copy might not fit."""


class LargeBuffers:
    """The persistent buffers of a training, other than those named in `small`."""

    def __init__(self, sources: TrainingState, small: Collection[str]) -> None:
        self._modules = sources.modules
        self._names: list[str] = []
        self.are_all_copied = True
        buffers = {name: t for name, t in sources.initial_tensors().items() if name.startswith(BUFFER)}
        total = 0
        for name in sorted(buffers.keys() - set(small), key=lambda name: (buffers[name].numel(), name)):
            total += buffers[name].numel() * buffers[name].element_size()
            if total <= MAX_BYTES and tensor_bytes.is_plain(buffers[name]):
                self._names.append(name)
            else:
                self.are_all_copied = False

    def copy(self) -> dict[str, torch.Tensor]:
        """Returns new tensors, because a writer may still read the previous ones. Does not wait for the device."""
        copies = {}
        for name in self._names:
            _, index, path = name.split(".", 2)
            copies[name] = self._modules[int(index)].get_buffer(path).detach().clone()  # a module may replace it
        return copies
