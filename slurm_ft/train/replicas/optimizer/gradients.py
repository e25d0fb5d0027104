"""Sums copies of a script's gradients across replicas, starting during the backward pass (../overlap.py).

A failed sync step so leaves the local gradients intact. The script may also run another backward pass, or edit the
gradients, after a bucket has started. A checksum detects both, and the replicas then reduce again.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.foreach import copy_all, divide_all
from slurm_ft.train.replicas.collectives import BUCKET_BYTES, buckets, checksum, flatten
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.optimizer.cuda_graphs import check_not_capturing
from slurm_ft.train.replicas.optimizer.ddp import DataParallelRanks
from slurm_ft.train.replicas.overlap import Bucket, BucketReducer, gradient_dtype, zero_gradient
from slurm_ft.train.state.finite import extremes
from slurm_ft.train.state.shards import local_shard

MIN_BUCKETS = 16
MIN_BUCKET_BYTES = 256 << 10
"""The last bucket overlaps with nothing, so a small model gets smaller buckets."""


@dataclass
class _Reduction:
    flat: torch.Tensor
    shares: Sequence[torch.Tensor]  # the views of `flat` for each parameter
    extremes: torch.Tensor  # of this rank's term
    checksum: torch.Tensor | None  # only if it has started during the backward pass
    work: Any


class GradientReducer(BucketReducer):
    """Sums this rank's share of the gradients, and changes them only in `write`.

    Attributes:
        is_nonfinite: After `finish`, whether this rank's own gradients are not finite. It may be on the device.
    """

    def __init__(self, manager: Manager, ddp: DataParallelRanks, device: torch.device) -> None:
        super().__init__(manager, device)
        self._ddp = ddp
        self.is_nonfinite: bool | torch.Tensor = False
        self._sizes: dict[Bucket, list[int]] = {}  # of this rank's share of each parameter
        self._reductions: dict[Bucket, _Reduction] = {}
        self._hooked: set[torch.Tensor] = set()
        self._ready: dict[torch.Tensor, torch.Tensor] = {}  # last gradients, which DDP has not put into `.grad` yet
        self._destinations: dict[torch.Tensor, torch.Tensor] = {}  # this rank's part of each gradient
        self._may_launch: Callable[[], Callable[[bool], bool] | None] = lambda: None

    def track(self, parameters: Sequence[torch.Tensor], reset: bool) -> None:
        """Adds buckets for parameters that have become trainable. `reset` forgets what a new peer cannot know."""
        if reset:
            self.parameters = []
            self._buckets = []
            self._order = []
            self._bucket_of = {}
            self._sizes = {}
        known = set(self.parameters)
        added = [each for each in reversed(parameters) if each.requires_grad and each not in known]
        shares = [self._ddp.share(parameter, parameter) for parameter in added]
        limit = min(BUCKET_BYTES, max(MIN_BUCKET_BYTES, sum(share.nbytes for share in shares) // MIN_BUCKETS))
        for indices in buckets(shares, limit):
            bucket = Bucket([added[index] for index in indices])
            self._sizes[bucket] = [len(shares[index]) for index in indices]
            self._add(bucket)
        self.parameters += added

    # -- during the backward pass

    def watch(self, may_launch: Callable[[bool], bool] | None) -> None:
        """Expects as many gradients as in the last step. With None, nothing starts early.

        The method `may_launch(is_complete)` is called after each parameter's last gradient, and returns whether a
        bucket may be reduced.
        """
        self._count_gradients(self._last_counts if may_launch else None)
        if may_launch:
            self._may_launch = weakref.WeakMethod(may_launch)
            self._register_hooks()

    def _register_hooks(self) -> None:
        hook = self._hook()
        if not self._hooked:
            self._ddp.on_averaged(hook)
        for parameter in self.parameters:
            if parameter.requires_grad and parameter not in self._hooked:
                self._hooked.add(parameter)
                if parameter not in self._ddp:
                    parameter.register_post_accumulate_grad_hook(hook)

    def _on_last_gradient(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        if not self._ready:
            check_not_capturing(parameter)
        self._ready[parameter] = gradient
        self._stream.follow()  # the gradients of one bucket may come from different streams

    def _may_start(self, is_complete: bool) -> bool:
        may_launch = self._may_launch()
        # It is also asked for an incomplete bucket, because it requests the quorum.
        return may_launch is not None and may_launch(is_complete) and is_complete

    def _flatten(self, bucket: Bucket) -> torch.Tensor:
        parts = []
        for parameter, size in zip(bucket.parameters, self._sizes[bucket], strict=True):
            gradient = self._ready.get(parameter, parameter.grad)
            if gradient is None:
                parts.append(local_shard(parameter).new_zeros(size, dtype=gradient_dtype(parameter)))
            elif gradient.is_sparse:
                raise UsageError("ReplicatedOptimizer cannot average sparse gradients: use sparse=False in embeddings")
            else:
                parts.append(self._ddp.share(parameter, gradient))
        return flatten(parts)

    def _start(self, bucket: Bucket, is_early: bool) -> None:
        flat = self._flatten(bucket)
        bounds = extremes(flat)
        mark = checksum(flat) if is_early else None
        work = self._manager.allreduce(flat, reduce_op=torch.distributed.ReduceOp.SUM)
        self._reductions[bucket] = _Reduction(flat, flat.split(self._sizes[bucket]), bounds, mark, work)

    # -- after the backward pass

    def stop_watching(self) -> None:
        """Ends the early starts."""
        self._stop_counting()
        self._ready = {}

    def finish(self) -> None:
        early = dict(self._reductions)
        self._start_remaining()
        self._stream.join()  # it does not wait for the all-reduces yet, so the checks run beside the last ones
        with torch.no_grad():  # which also makes a DTensor's shard cheap to get
            self._destinations = {each: local_shard(each.grad) for each in self.parameters if each.grad is not None}
            bounds = [reduction.extremes for reduction in self._reductions.values()]
            self.is_nonfinite = ~torch.cat(bounds).isfinite().all() if bounds else False
            before = [reduction.checksum for reduction in early.values()]
            now = [checksum(self._flatten(bucket)) for bucket in early]
            self.is_outdated = (torch.stack(before) != torch.stack(now)).any() if early else False
        self._wait()

    def _wait(self) -> None:
        with self._stream.active():
            for reduction in self._reductions.values():
                if reduction.work is not None:
                    reduction.work.wait()
                    reduction.work = None  # it would keep the connections of a failed group open
        self._stream.join()

    def discard(self) -> None:
        """Waits for the reductions that have started, and drops their results."""
        self._wait()
        self._started = set()
        self._reductions = {}
        self._destinations = {}

    def write(self, users: Sequence[float], divisor: float) -> None:
        """Sets the gradients to the sums over `divisor`. Parameters without `users` get None.

        The GPU is idle when this begins, so `finish` has looked up the gradients. They must be the same tensors.
        """
        reductions = [self._reductions[bucket] for bucket in self._buckets]
        divide_all([reduction.flat for reduction in reductions], divisor)
        shares: dict[torch.Tensor, torch.Tensor] = {}
        for bucket, reduction in zip(self._buckets, reductions, strict=True):
            shares.update(zip(bucket.parameters, reduction.shares, strict=True))
        destinations = self._destinations
        for parameter, count in zip(self.parameters, users, strict=True):
            if not count:
                parameter.grad = None
                destinations.pop(parameter, None)
            elif parameter not in destinations:
                parameter.grad = zero_gradient(parameter)
                destinations[parameter] = local_shard(parameter.grad)
        for gradients in self._ddp.gather(shares):
            written = [parameter for parameter in gradients if parameter in destinations]
            targets = [destinations[parameter] for parameter in written]
            copy_all(targets, [gradients[parameter].view_as(destinations[parameter]) for parameter in written])
