"""Gives frozen weights chunks of their own, so that a receiver which already has them needs only their checksums.

In a state, trained adapters lie between the frozen weights, and would make almost every chunk differ. So both sides
move the tensors that the donor calls frozen to the front. That is only a hint: a chunk that differs is sent as usual.

Weights that are not contiguous, as with `channels_last`, and tensor subclasses such as torchao's are always fetched.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import torch

from slurm_ft.train.state.tensor_bytes import is_plain


class Arranged(NamedTuple):
    """A state's tensors in the order of their chunks. The first `frozen_chunks` have no byte that is trained."""

    tensors: list[torch.Tensor]
    frozen_chunks: int


def frozen_numbers(tensors: list[torch.Tensor], frozen: Iterable[torch.Tensor]) -> list[int]:
    """Returns the indices of the `tensors` that have the memory of one of `frozen`."""
    places = {_place(tensor) for tensor in frozen if type(tensor) is torch.Tensor and is_plain(tensor)}
    return [number for number, tensor in enumerate(tensors) if _place(tensor) in places]


def _place(tensor: torch.Tensor) -> tuple[int, int]:
    return tensor.data_ptr(), tensor.nbytes


def frozen_first(tensors: list[torch.Tensor], numbers: Iterable[int], chunk_bytes: int) -> Arranged:
    """Moves the tensors with these indices to the front, and fills their last chunk with zeros."""
    chosen = set(numbers)
    frozen = [tensor for number, tensor in enumerate(tensors) if number in chosen]
    others = [tensor for number, tensor in enumerate(tensors) if number not in chosen]
    frozen_bytes = sum(tensor.nbytes for tensor in frozen)
    padding = torch.zeros(-frozen_bytes % chunk_bytes, dtype=torch.uint8, device="cpu")
    return Arranged([*frozen, padding, *others], (frozen_bytes + padding.nbytes) // chunk_bytes)
