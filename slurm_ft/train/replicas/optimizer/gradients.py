"""Sums gradients across replicas, starting during the backward pass.

Only copies are reduced, so a failed sync step leaves the local gradients intact. A bucket starts early when its
gradients have been accumulated as often as in the previous step. That is a guess: the script may run another backward
pass, or edit the gradients. A checksum detects both, and the replicas then reduce again.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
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
from slurm_ft.train.replicas.streams import SideStream
from slurm_ft.train.state.finite import extremes
from slurm_ft.train.state.shards import local_shard

MIN_BUCKETS = 16
MIN_BUCKET_BYTES = 256 << 10
"""The last bucket overlaps with nothing, so a small model gets smaller buckets."""


@dataclass(eq=False)
class _Bucket:
    parameters: list[torch.Tensor]
    sizes: list[int]


@dataclass
class _Reduction:
    flat: torch.Tensor
    shares: Sequence[torch.Tensor]  # the views of `flat` for each parameter
    finite: torch.Tensor
    checksum: torch.Tensor | None  # only if it has started during the backward pass
    work: Any


class GradientReducer:
    """Reduces the gradients of `parameters`. All members of a quorum must have the same buckets in the same order."""

    def __init__(self, manager: Manager, ddp: DataParallelRanks, device: torch.device) -> None:
        self._manager = manager
        self._ddp = ddp
        self._device = device
        self.parameters: list[torch.Tensor] = []
        self._buckets: list[_Bucket] = []
        self._order: list[_Bucket] = []
        self._reductions: dict[_Bucket, _Reduction] = {}
        self._hooked: set[torch.Tensor] = set()
        self._lock = threading.Lock()  # with gloo, DDP reports from several threads
        self._counts: Counter[torch.Tensor] = Counter()  # in the order of the latest gradients
        self._expected: Counter[torch.Tensor] = Counter()  # the counts of the previous step
        self._ready: dict[torch.Tensor, torch.Tensor] = {}  # the gradients that have reached that count
        self._checked: Counter[_Bucket] = Counter()  # how many of its first parameters a bucket does not wait for
        self._destinations: dict[torch.Tensor, torch.Tensor] = {}  # this rank's part of each gradient
        self._may_launch: weakref.WeakMethod[Callable[[bool], bool]] | None = None
        # Hooks run on various streams, and torchft requires one stream for the start and the end of a collective.
        self._stream = SideStream(device)

    def track(self, parameters: Sequence[torch.Tensor], reset: bool) -> None:
        """Adds buckets for parameters that have become trainable. `reset` forgets what a new peer cannot know."""
        if reset:
            self.parameters = []
            self._buckets = []
            self._order = []
        known = set(self.parameters)
        added = [p for p in reversed(parameters) if p.requires_grad and p not in known]
        shares = [self._ddp.share(parameter, parameter) for parameter in added]
        limit = min(BUCKET_BYTES, max(MIN_BUCKET_BYTES, sum(share.nbytes for share in shares) // MIN_BUCKETS))
        for indices in buckets(shares, limit):
            self._buckets.append(_Bucket([added[i] for i in indices], [len(shares[i]) for i in indices]))
            self._order.append(self._buckets[-1])
        self.parameters += added

    # -- during the backward pass

    def watch(self, may_launch: Callable[[bool], bool] | None) -> None:
        """Starts to count gradients. The method `may_launch(needed)` is called for each final one, and returns whether
        a bucket may be reduced. With None, nothing starts early."""
        self._counts = Counter()
        self._may_launch = weakref.WeakMethod(may_launch) if may_launch else None
        if may_launch:
            self._register_hooks()

    def _register_hooks(self) -> None:
        reference = weakref.WeakMethod(self._on_gradient)  # the model must not keep the Manager alive

        def hook(parameter: torch.Tensor, gradient: torch.Tensor | None = None) -> None:
            if method := reference():
                method(parameter, parameter.grad if gradient is None else gradient)

        if not self._hooked:
            self._ddp.on_averaged(hook)
        for parameter in self.parameters:
            if parameter.requires_grad and parameter not in self._hooked:
                self._hooked.add(parameter)
                if parameter not in self._ddp:
                    parameter.register_post_accumulate_grad_hook(hook)

    def _on_gradient(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Counts a gradient, and starts the buckets that are complete. It runs in autograd's or gloo's threads.

        Buckets start strictly in `_order`, as they do in the peers.
        """
        with self._lock:
            self._counts[parameter] = self._counts.pop(parameter, 0) + 1
            may_launch = self._may_launch() if self._may_launch else None
            is_final = self._counts[parameter] == self._expected[parameter]
            if may_launch is None or not is_final:
                return
            if not self._ready:
                check_not_capturing(parameter)
            self._ready[parameter] = gradient
            self._stream.follow()
            for bucket in self._order[len(self._reductions) :]:
                complete = self._is_complete(bucket)
                is_allowed = may_launch(complete)  # also for an incomplete bucket, because it requests the quorum
                if not (is_allowed and complete):
                    break
                with self._stream.active():
                    self._launch(bucket, self._flatten(bucket), early=True)

    def _is_complete(self, bucket: _Bucket) -> bool:
        """Returns whether all expected gradients of a bucket are ready.

        It is asked for each gradient, so it continues where it has stopped. A gradient stays ready during a step.
        """
        for index in range(self._checked[bucket], len(bucket.parameters)):
            parameter = bucket.parameters[index]
            if self._expected[parameter] and parameter not in self._ready:
                self._checked[bucket] = index
                return False
        self._checked[bucket] = len(bucket.parameters)
        return True

    def _flatten(self, bucket: _Bucket) -> torch.Tensor:
        parts = []
        for parameter, size in zip(bucket.parameters, bucket.sizes, strict=True):
            gradient = self._ready.get(parameter, parameter.grad)
            if gradient is None:
                parts.append(local_shard(parameter).new_zeros(size, dtype=gradient_dtype(parameter)))
            elif gradient.is_sparse:
                raise UsageError("ReplicatedOptimizer cannot average sparse gradients: use sparse=False in embeddings")
            else:
                parts.append(self._ddp.share(parameter, gradient))
        return flatten(parts)

    def _launch(self, bucket: _Bucket, flat: torch.Tensor, early: bool) -> None:
        finite = extremes(flat).isfinite().all()
        mark = checksum(flat) if early else None
        work = self._manager.allreduce(flat, reduce_op=torch.distributed.ReduceOp.SUM)
        self._reductions[bucket] = _Reduction(flat, flat.split(bucket.sizes), finite, mark, work)

    # -- after the backward pass

    def stop_watching(self) -> None:
        """Ends the early starts. The next step expects as many gradients as this one had, if it had any."""
        with self._lock:
            self._may_launch = None
            self._ready = {}
            self._checked = Counter()
            if self._counts:
                self._expected = self._counts.copy()

    def launch_rest(self) -> torch.Tensor:
        """Starts the remaining buckets. Returns two flags on the device: whether this rank's gradients are non-finite,
        and whether they changed after their bucket had started."""
        early = list(self._reductions.items())
        self._stream.follow()
        with self._stream.active():
            for bucket in self._order[len(early) :]:
                self._launch(bucket, self._flatten(bucket), early=False)
        self._destinations = {each: local_shard(each.grad) for each in self.parameters if each.grad is not None}
        self._stream.join()  # it does not wait for the all-reduces yet, so the checks run beside the last ones
        with torch.no_grad():
            # These keep the stacks from being empty.
            true = torch.ones((), dtype=torch.bool, device=self._device)
            zero = torch.zeros((), dtype=torch.int64, device=self._device)
            finite = torch.stack([true, *(reduction.finite for reduction in self._reductions.values())])
            before = torch.stack([zero, *(reduction.checksum for _, reduction in early)])
            now = torch.stack([zero, *(checksum(self._flatten(bucket)) for bucket, _ in early)])
            return torch.stack([~finite.all(), (before != now).any()])

    def wait(self) -> None:
        """Waits for all reductions that have started."""
        with self._stream.active():
            for reduction in self._reductions.values():
                if reduction.work is not None:
                    reduction.work.wait()
                    reduction.work = None  # it would keep the connections of a failed group open
        self._stream.join()

    def discard(self) -> None:
        """Waits for the reductions, and drops their results."""
        self.wait()
        self._reductions = {}
        self._destinations = {}

    def arrivals(self) -> list[int]:
        """Returns for each bucket how many gradients preceded its last one."""
        positions = {parameter: position for position, parameter in enumerate(self._expected)}
        return [max(positions.get(parameter, 0) for parameter in bucket.parameters) for bucket in self._buckets]

    def reorder(self, arrivals: Sequence[float]) -> None:
        """Orders the buckets by the quorum's `arrivals`. Their contents stay, and so does the order of summation."""
        self._order = [self._buckets[index] for index in sorted(range(len(arrivals)), key=arrivals.__getitem__)]

    def write(self, used: Sequence[float], divisor: float) -> None:
        """Sets the gradients to the sums over `divisor`. Parameters that no replica has `used` get None.

        The GPU is idle when this begins, so `launch_rest` has looked up the gradients. They must be the same tensors.
        """
        reductions = [self._reductions[bucket] for bucket in self._buckets]
        divide_all([reduction.flat for reduction in reductions], divisor)
        shares: dict[torch.Tensor, torch.Tensor] = {}
        for bucket, reduction in zip(self._buckets, reductions, strict=True):
            shares.update(zip(bucket.parameters, reduction.shares, strict=True))
        destinations = self._destinations
        for parameter, count in zip(self.parameters, used, strict=True):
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


def gradient_dtype(parameter: torch.Tensor) -> torch.dtype:
    return getattr(parameter, "grad_dtype", None) or parameter.dtype


def zero_gradient(parameter: torch.Tensor) -> torch.Tensor:
    return torch.zeros_like(parameter, dtype=gradient_dtype(parameter))
