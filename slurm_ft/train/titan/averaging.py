"""Averages the gradients of `titan --mode per-step` across replicas, in place, with one bucket per FSDP unit.

Every member reduces every bucket once and in the same order, with zeros for gradients that it lacks. So the members
launch the same all-reduces whatever their passes have done, and each decides by itself when to launch the next.

In an overlapped step, a bucket starts as soon as FSDP has added to its gradients as often as in earlier steps,
which is in the last pass. If the model's use of a unit depends on the data, that guess can be wrong. A gradient that
comes too late then costs a repetition of the step, once: from then on, its bucket waits for the end of the passes.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

import torch
from torch.distributed.tensor import DTensor

from slurm_ft.train.patches.foreach import copy_all, multiply_all
from slurm_ft.train.replicas.collectives import buckets, unflatten
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.optimizer.gradients import gradient_dtype, zero_gradient
from slurm_ft.train.replicas.streams import SideStream
from slurm_ft.train.state.shards import local_shard

MAX_ELEMENTS = 32 << 20
"""A larger bucket takes several all-reduces, which bounds the copies. A layer of Llama 3 8B on eight GPUs fits."""
NEVER = 1 << 30
"""The arrival of a bucket that cannot start early. It sorts behind all others, even in a sum over the members."""


@dataclass(eq=False)
class _Bucket:
    """Parameters whose gradients are reduced together.

    Attributes:
        expected: How many gradients it has received in a step, by the step's number of passes.
        is_regular: Whether that count has always been the same.
        count: How many it has received in this step.
        arrival: How many gradients of all buckets have preceded its last one in this step.
    """

    parameters: list[torch.Tensor]
    expected: dict[int, int] = field(default_factory=dict)
    is_regular: bool = True
    count: int = 0
    arrival: int = NEVER

    def is_complete(self, passes: int) -> bool:
        """Returns whether all its gradients have arrived. That is never known outside FSDP, where none is counted."""
        return self.is_regular and self.count > 0 and self.count == self.expected.get(passes)


class GradientAverager:
    """Runs the all-reduces of a step's gradients.

    `units` are the parameters that FSDP reduces together. Only those can start during a pass.

    Attributes:
        parameters: The parameters whose gradients are averaged.
        own_norms: In an overlapped step, the norm of what this rank has added to each all-reduce.
        missed_a_gradient: Whether a gradient came after its bucket had started, so that the average is wrong.
    """

    def __init__(
        self,
        manager: Manager,
        device: torch.device,
        parameters: Sequence[torch.Tensor],
        units: Iterable[Sequence[torch.Tensor]],
    ) -> None:
        self._manager = manager
        self._device = device
        self.parameters = parameters
        self._stream = SideStream(device)
        remaining = set(parameters)
        self._buckets: list[_Bucket] = []
        for unit in units:
            trainable = [parameter for parameter in unit if parameter in remaining and parameter.requires_grad]
            self._buckets += _buckets_of(trainable)
            remaining.difference_update(trainable)
        self.can_overlap = bool(self._buckets)
        for bucket in self._buckets:
            for parameter in bucket.parameters:
                parameter.register_post_accumulate_grad_hook(partial(self._on_gradient, bucket))
        self._buckets += _buckets_of(parameter for parameter in parameters if parameter in remaining)
        self._order = self._buckets
        self._scratch: torch.Tensor | None = None
        self.begin()

    def begin(self, overlapped_passes: int = 0) -> None:
        """Begins a step. All members must overlap it, with the same `reorder` before, or none."""
        self._passes = overlapped_passes
        self._is_overlapped = overlapped_passes > 0
        if not self._is_overlapped:  # a new member cannot know the order
            self._order = self._buckets
        self._started: set[_Bucket] = set()
        self._gradients = itertools.count()
        self._unused: set[torch.Tensor] = set()
        self.own_norms: list[torch.Tensor] = []
        self.missed_a_gradient = False
        for bucket in self._buckets:
            bucket.count = 0
            bucket.arrival = NEVER

    def _on_gradient(self, bucket: _Bucket, parameter: torch.Tensor) -> None:
        """Counts a gradient, and starts the buckets that are next in the order and complete.

        FSDP calls it in autograd's thread, in the stream that has added the gradient to the parameter's shard.
        """
        if not self._is_overlapped:
            return
        bucket.count += 1
        bucket.arrival = next(self._gradients)
        self.missed_a_gradient |= bucket in self._started
        for waiting in self._order[len(self._started) :]:
            if not waiting.is_complete(self._passes):
                break
            self._start(waiting)

    def finish(self) -> None:
        """Starts the remaining buckets, and makes the current stream wait for all. Call it after the passes."""
        for bucket in self._order[len(self._started) :]:
            self._start(bucket)
        self._stream.join()
        self._scratch = None
        if self._is_overlapped:
            for bucket in self._buckets:
                usual_count = bucket.expected.setdefault(self._passes, bucket.count)
                bucket.is_regular &= bucket.count == usual_count

    def _start(self, bucket: _Bucket) -> None:
        self._started.add(bucket)
        self._unused.update(parameter for parameter in bucket.parameters if parameter.grad is None)
        pieces = [piece for parameter in bucket.parameters for piece in _pieces(_gradient_shard(parameter))]
        self._stream.follow()
        with self._stream.active():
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
        if self._is_overlapped:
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
        """Returns for each parameter whether this replica's passes have given it a gradient."""
        return [parameter.grad is not None and parameter not in self._unused for parameter in self.parameters]

    def drop_unused(self, users: Sequence[float]) -> None:
        """Removes the zero gradients of parameters without `users`, so that the optimizer skips them as usual."""
        for parameter, count in zip(self.parameters, users, strict=True):
            if not count:
                parameter.grad = None

    def arrivals(self) -> list[int]:
        """Returns for each bucket how late it has been complete in this step."""
        return [bucket.arrival if bucket.is_regular else NEVER for bucket in self._buckets]

    def reorder(self, arrivals: Sequence[float]) -> None:
        """Orders the buckets of the next step by the sum of all members' `arrivals`."""
        self._order = [self._buckets[index] for index in sorted(range(len(arrivals)), key=arrivals.__getitem__)]


def _buckets_of(parameters: Iterable[torch.Tensor]) -> list[_Bucket]:
    """Returns one bucket for each dtype of their gradients."""
    by_dtype = defaultdict(list)
    for parameter in parameters:
        by_dtype[gradient_dtype(parameter)].append(parameter)
    return [_Bucket(each) for each in by_dtype.values()]


def _pieces(shard: torch.Tensor) -> Sequence[torch.Tensor]:
    """Returns views of as many rows as fit into one all-reduce."""
    if shard.numel() <= MAX_ELEMENTS:
        return [shard]
    pieces: Sequence[torch.Tensor] = shard.split(max(MAX_ELEMENTS // shard[0].numel(), 1))
    return pieces


def _gradient_shard(parameter: torch.Tensor) -> torch.Tensor:
    """Returns this rank's shard of a gradient, with the same layout whether or not this replica has computed it."""
    if parameter.grad is None:
        parameter.grad = zero_gradient(parameter)
    elif isinstance(parameter, DTensor) and parameter.grad.placements != parameter.placements:
        parameter.grad = parameter.grad.redistribute(placements=parameter.placements)
    return local_shard(parameter.grad)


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
