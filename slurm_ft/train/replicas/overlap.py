"""Starts the all-reduces of a step's gradients during the backward pass, bucket by bucket.

Every member reduces every bucket once and in the same order, with zeros for gradients that it lacks. So the members
launch the same all-reduces whatever their passes have done, and each decides by itself when to launch the next.

A bucket starts early once its parameters have received as many gradients as in an earlier step. That is a guess,
because the model's use of a parameter may depend on the data, and a script may run another pass. The two reducers
differ in what a wrong guess costs:

- `titan` controls its passes and can repeat them, so it reduces in place (titan/averaging.py).
- A script may read or edit its gradients after the pass, and a GlobalBatchLoader keeps them if the step fails. So
  ReplicatedOptimizer reduces copies, and can reduce again (optimizer/gradients.py).
"""

from __future__ import annotations

import abc
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.streams import SideStream

NEVER = 1 << 30
"""The arrival of a bucket that cannot start early. It sorts behind all others, even in a sum over the members."""

Counts = Counter[torch.Tensor]
"""How many gradients each parameter has received in a step, in the order of their last ones."""


@dataclass(eq=False)
class Bucket:
    """Parameters whose gradients are reduced together."""

    parameters: list[torch.Tensor]
    may_start_early: bool = True


class BucketReducer(abc.ABC):
    """Decides when each bucket starts. All members of a quorum must have the same buckets in the same order.

    Attributes:
        parameters: The parameters whose gradients are reduced.
        is_outdated: Whether a gradient has changed after its bucket had started, so that the result is wrong. It is
            final after `finish`, and may be on the device.
    """

    def __init__(self, manager: Manager, device: torch.device) -> None:
        self._manager = manager
        self._device = device
        # Hooks run on various streams, and torchft requires one stream for the start and the end of a collective.
        self._stream = SideStream(device)
        self._lock = threading.Lock()  # with gloo, DDP reports from several threads
        self.parameters: list[torch.Tensor] = []
        self.is_outdated: bool | torch.Tensor = False
        self._buckets: list[Bucket] = []
        self._order: list[Bucket] = []
        self._bucket_of: dict[torch.Tensor, Bucket] = {}
        self._started: set[Bucket] = set()  # the first ones of `_order`
        self._counts = Counts()  # since `_count_gradients`
        self._last_counts = Counts()  # of the last step that had a gradient
        self._expected = Counts()  # empty while nothing may start early
        self._awaited: dict[Bucket, int] = {}  # how many of its expected parameters lack their last gradient

    def _prepare(self, bucket: Bucket) -> None:  # noqa: B027 (optional)
        """Runs before `_start`, in the caller's stream."""

    @abc.abstractmethod
    def _start(self, bucket: Bucket, is_early: bool) -> None:
        """Launches the all-reduces of a bucket. The current stream is `_stream`."""

    @abc.abstractmethod
    def finish(self) -> None:
        """Starts the remaining buckets, and makes the current stream wait for all. Call it after the passes."""

    def _add(self, bucket: Bucket) -> None:
        self._buckets.append(bucket)
        self._order.append(bucket)
        self._bucket_of |= dict.fromkeys(bucket.parameters, bucket)

    # -- during the backward pass

    def _count_gradients(self, expected: Counts | None) -> None:
        """Counts from zero. A bucket starts when it has the `expected` counts. With None, nothing starts early."""
        self._counts = Counts()
        self._expected = expected or Counts()
        awaited = Counter(map(self._bucket_of.get, self._expected))
        self._awaited = {bucket: awaited[bucket] for bucket in self._buckets if bucket.may_start_early}

    def _stop_counting(self) -> None:
        with self._lock:
            self._expected = Counts()
            if self._counts:
                self._last_counts = self._counts.copy()

    def _hook(self) -> Callable[..., None]:
        """Returns the function that reports a parameter's gradient, which is its `.grad` unless one is passed."""
        reference = weakref.WeakMethod(self._on_gradient)  # the model must not keep the Manager alive

        def hook(parameter: torch.Tensor, gradient: torch.Tensor | None = None) -> None:
            if method := reference():
                method(parameter, parameter.grad if gradient is None else gradient)

        return hook

    def _on_gradient(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Counts a gradient, and starts the buckets that are next in the order and complete.

        It runs in autograd's or gloo's threads, in the stream that has written the gradient.
        """
        with self._lock:
            count = self._counts.pop(parameter, 0) + 1
            self._counts[parameter] = count
            own_bucket = self._bucket_of.get(parameter)
            if own_bucket in self._started:
                self.is_outdated = True
            if count != self._expected[parameter]:
                return
            if own_bucket in self._awaited:
                self._awaited[own_bucket] -= 1
            self._on_last_gradient(parameter, gradient)
            for bucket in self._order[len(self._started) :]:
                if not self._may_start(is_complete=self._awaited.get(bucket) == 0):
                    break
                self._start_in_side_stream([bucket], is_early=True)

    def _on_last_gradient(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:  # noqa: B027 (optional)
        """Runs when a parameter has received as many gradients as expected."""

    def _may_start(self, is_complete: bool) -> bool:
        """Returns whether the next bucket starts now. It is asked after the last gradient of each parameter."""
        return is_complete

    def _start_in_side_stream(self, buckets: Sequence[Bucket], is_early: bool) -> None:
        for bucket in buckets:
            self._prepare(bucket)
        self._stream.follow()
        with self._stream.active():
            for bucket in buckets:
                self._start(bucket, is_early)
                self._started.add(bucket)  # only now, because a script may go on after running out of memory

    # -- after the backward pass

    def _start_remaining(self) -> None:
        self._start_in_side_stream(self._order[len(self._started) :], is_early=False)

    def used(self) -> list[bool]:
        """Returns for each parameter whether this replica's passes have given it a gradient."""
        return [parameter.grad is not None for parameter in self.parameters]

    def arrivals(self) -> list[int]:
        """Returns for each bucket how late it has been complete."""
        positions = {self._bucket_of.get(parameter): index for index, parameter in enumerate(self._last_counts)}
        return [positions.get(bucket, 0) if bucket.may_start_early else NEVER for bucket in self._buckets]

    def reorder(self, arrivals: Sequence[float]) -> None:
        """Orders the buckets by the quorum's `arrivals`. Their contents stay, and so does the order of summation."""
        self._order = [self._buckets[index] for index in sorted(range(len(arrivals)), key=arrivals.__getitem__)]


def gradient_dtype(parameter: torch.Tensor) -> torch.dtype:
    return getattr(parameter, "grad_dtype", None) or parameter.dtype


def zero_gradient(parameter: torch.Tensor) -> torch.Tensor:
    return torch.zeros_like(parameter, dtype=gradient_dtype(parameter))
