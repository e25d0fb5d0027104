"""Averages the gradients of `titan --mode per-step` across replicas, in place, with one bucket per FSDP unit.

A gradient that comes after its bucket has started (replicas/overlap.py) costs a repetition of the step. That happens
once: a bucket whose counts have ever varied waits for the end of the passes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch.distributed.tensor import DTensor

from slurm_ft.train.patches.foreach import copy_all, multiply_all
from slurm_ft.train.replicas.collectives import buckets, unflatten
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.overlap import Bucket, BucketReducer, Counts, gradient_dtype, zero_gradient
from slurm_ft.train.state.shards import local_shard

MAX_ELEMENTS = 32 << 20
"""A larger bucket takes several all-reduces, which bounds the copies. A layer of Llama 3 8B on eight GPUs fits."""


class GradientAverager(BucketReducer):
    """Replaces the gradients by their average.

    `units` are the parameters that FSDP reduces together. Only those can start during a pass.

    Attributes:
        own_norms: In an overlapped step, the norm of what this rank has added to each all-reduce.
    """

    def __init__(
        self,
        manager: Manager,
        device: torch.device,
        parameters: Sequence[torch.Tensor],
        units: Iterable[Sequence[torch.Tensor]],
    ) -> None:
        super().__init__(manager, device)
        self.parameters = list(parameters)
        remaining = set(parameters)
        hook = self._hook()
        for unit in units:
            trainable = [parameter for parameter in unit if parameter in remaining and parameter.requires_grad]
            remaining.difference_update(trainable)
            self._add_by_dtype(trainable)
            for parameter in trainable:
                parameter.register_post_accumulate_grad_hook(hook)
        self.can_overlap = bool(self._buckets)
        self._add_by_dtype(parameter for parameter in parameters if parameter in remaining)
        self._usual_counts: dict[int, Counts] = {}  # by the number of passes
        self._scratch: torch.Tensor | None = None
        self.begin()

    def _add_by_dtype(self, parameters: Iterable[torch.Tensor]) -> None:
        by_dtype = defaultdict(list)
        for parameter in parameters:
            by_dtype[gradient_dtype(parameter)].append(parameter)
        for each in by_dtype.values():
            self._add(Bucket(each))

    def begin(self, overlapped_passes: int = 0) -> None:
        """Begins a try. All members must overlap it, or none. Without overlap, a tally must precede `finish`."""
        self._passes = overlapped_passes
        self._started = set()
        self._unused: set[torch.Tensor] = set()
        self.own_norms: list[torch.Tensor] = []
        self.is_outdated = False
        self._count_gradients(self._usual_counts.get(overlapped_passes))

    def finish(self) -> None:
        self._stop_counting()
        self._start_remaining()
        self._stream.join()
        self._scratch = None
        if self._passes:
            usual = self._usual_counts.setdefault(self._passes, self._counts.copy())
            for bucket in self._buckets:
                is_used = any(usual[each] for each in bucket.parameters)  # never outside FSDP, where none is counted
                is_regular = all(self._counts[each] == usual[each] for each in bucket.parameters)
                bucket.may_start_early &= is_used and is_regular

    def _prepare(self, bucket: Bucket) -> None:
        """Gives each gradient the same layout, whether or not this replica has computed it.

        Memory of the side stream could not serve the next backward pass.
        """
        for parameter in bucket.parameters:
            if parameter.grad is None:
                self._unused.add(parameter)
                parameter.grad = zero_gradient(parameter)
            elif isinstance(parameter, DTensor) and parameter.grad.placements != parameter.placements:
                parameter.grad = parameter.grad.redistribute(placements=parameter.placements)

    def _start(self, bucket: Bucket, is_early: bool) -> None:
        pieces = [piece for parameter in bucket.parameters for piece in _pieces(local_shard(parameter.grad))]
        for indices in buckets(pieces, MAX_ELEMENTS * pieces[0].element_size()):
            self._average([pieces[index] for index in indices])

    def _average(self, pieces: Sequence[torch.Tensor]) -> None:
        wire_dtype = torch.promote_types(pieces[0].dtype, torch.float32)  # as FSDP reduces them
        is_ready_to_send = pieces[0].device == self._device and pieces[0].dtype == wire_dtype
        joined = _joined_in_place(pieces) if is_ready_to_send else None
        if joined is not None:
            self._all_reduce(joined)
            return
        flat = self._scratch_for(sum(piece.numel() for piece in pieces), wire_dtype)
        copies = unflatten(flat, pieces)
        copy_all(copies, pieces)
        self._all_reduce(flat)
        copy_all(pieces, copies)

    def _all_reduce(self, flat: torch.Tensor) -> None:
        if self._passes:
            self.own_norms.append(torch.linalg.vector_norm(flat))
        self._manager.allreduce(flat).wait()

    def _scratch_for(self, elements: int, dtype: torch.dtype) -> torch.Tensor:
        """Returns a view of the buffer that all buckets share.

        A buffer for each would stay allocated while the host is ahead of the GPU.
        """
        size = elements * dtype.itemsize
        if self._scratch is None or len(self._scratch) < size:
            self._scratch = torch.empty(size, dtype=torch.uint8, device=self._device)
        return self._scratch[:size].view(dtype)

    def scale(self, factor: float | torch.Tensor) -> None:
        """Multiplies the averaged gradients by a number, which may be on the device."""
        with torch.no_grad():
            shards = [local_shard(parameter.grad) for parameter in self.parameters if parameter.grad is not None]
            multiply_all(shards, factor)

    def used(self) -> list[bool]:
        return [parameter.grad is not None and parameter not in self._unused for parameter in self.parameters]

    def drop_unused(self, users: Sequence[float]) -> None:
        """Removes the zero gradients of parameters without `users`, so that the optimizer skips them as usual."""
        for parameter, count in zip(self.parameters, users, strict=True):
            if not count:
                parameter.grad = None


def _pieces(shard: torch.Tensor) -> Sequence[torch.Tensor]:
    """Returns views of as many rows as fit into one all-reduce."""
    if shard.numel() <= MAX_ELEMENTS:
        return [shard]
    pieces: Sequence[torch.Tensor] = shard.split(max(MAX_ELEMENTS // shard[0].numel(), 1))
    return pieces


def _joined_in_place(shards: Sequence[torch.Tensor]) -> torch.Tensor | None:
    """Returns one flat view of the shards if they are adjacent in one storage, as FSDP leaves those without padding."""
    first = shards[0]
    storage = first.untyped_storage().data_ptr()
    end = first.storage_offset()
    for shard in shards:
        is_adjacent = shard.untyped_storage().data_ptr() == storage and shard.storage_offset() == end
        if not is_adjacent or not shard.is_contiguous():
            return None
        end += shard.numel()
    return first.as_strided((end - first.storage_offset(),), (1,))
