"""Reports fingerprints of this rank's weights, from which the controller detects diverged replicas.

This works for any program that uses torchft. Just before the first optimizer step after a commit, that optimizer's
parameters must be equal across the quorum. They are the result of the previous training step, LocalSGD's new average,
or, for DiLoCo's outer optimizer, the weights of the last sync step.

A fingerprint is the norm and SUMS sums of all elements, with pseudorandom signs that depend only on the element's
index. The distance between two fingerprints estimates the distance between the weights (core/divergence.py). Computing
one reads all parameters, so only every n-th commit is sampled. n is a power of two, so ranks with different n still
have samples in common.

The report that the program trains also says what it has loaded, so the controller learns whether a restart has resumed.

Like hooks.py, this module needs only the standard library. It uses the torch that the program has imported.

That gives a comparison about every 3 s, or every 30 s with a thousand nodes.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import random
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from slurm_ft.train.patches import observer
from slurm_ft.train.patches.torch_internals import is_flat_parameter
from slurm_ft.train.runtime import managers
from slurm_ft.train.runtime.program import world_size
from slurm_ft.util.debug_log import debug

if TYPE_CHECKING:
    from slurm_ft.wire.rank_packets import Send, WeightSample

MAX_OVERHEAD = 0.0005
"""The fraction of training time that fingerprints may take."""
STARTUP_BUDGET = 0.02
"""Seconds that a process may spend on fingerprints beyond MAX_OVERHEAD, so that short runs are checked too."""
SUMS = 8
FOLD = 1021
"""The period of the sign pattern. It is a prime, so it does not line up with matrix rows."""
STEPS = 3
"""Training steps after which the program counts as training. torch takes one itself to initialize state."""


class LoadTracker:
    """Follows torch.load(), which torch.distributed.checkpoint also calls, and the verdict of checkpoint_guard.py.

    Attributes:
        loaded: True after a load of the run's own checkpoint, and False without any load. None if the program has
            loaded only other files: they may be its data, its initial weights or the copy of a checkpoint.
    """

    def __init__(self) -> None:
        self.loaded: bool | None = False
        self.newest_mtime: float | None = None

    def record_resume(self, file: Any) -> None:
        """Records that the program has read one of the run's checkpoints, in any format."""
        self.loaded = True
        self.record(file)

    def record(self, file: Any) -> None:
        """Records that torch.load() has read this path or file object."""
        if not self.loaded:
            self.loaded = None
        with contextlib.suppress(OSError, TypeError, ValueError):  # a buffer in memory, for example
            path = file if isinstance(file, os.PathLike) else getattr(file, "name", file)
            newest_before = 0.0 if self.newest_mtime is None else self.newest_mtime
            self.newest_mtime = max(os.stat(path).st_mtime, newest_before)


class CommittedStep(NamedTuple):
    """A committed sync step."""

    quorum_id: int
    step: int


def sampling_interval(cost: float, step_seconds: float) -> int:
    """Returns the number of commits between fingerprints, if one fingerprint takes `cost` seconds."""
    if step_seconds <= 0:
        return 1
    wanted = cost / (MAX_OVERHEAD * step_seconds)
    exponent = max(0, int(wanted)).bit_length()
    return 1 << exponent  # the next power of two


class SamplingSchedule:
    """Decides at which commits to compute a fingerprint. Times are in seconds.

    The first two commits are always sampled, because the first sample includes warm-up and does not show the real cost.
    While the startup budget lasts, sync steps that are powers of two are sampled as well.
    """

    def __init__(self) -> None:
        self.cost = 0.0
        self._spent = 0.0
        self._warm = False
        self._first: float | None = None
        self._commits = 0

    def due(self, step: int, now: float) -> bool:
        """Returns whether to sample the sync step that was committed at time `now`."""
        if self._first is None:
            self._first = now
            return True
        self._commits += 1
        is_power_of_two = step & (step - 1) == 0
        if is_power_of_two and self._spent < STARTUP_BUDGET:
            return True
        step_seconds = (now - self._first) / self._commits
        return step % sampling_interval(self.cost, step_seconds) == 0

    def record_cost(self, seconds: float) -> None:
        """Records how long the last fingerprint took."""
        if self._warm:
            self.cost = seconds
            self._spent += seconds
        self._warm = True


def signs(torch: Any, device: Any) -> Any:
    """Returns a SUMS x FOLD matrix of signs that is equal in all processes. Does not use the program's RNG."""
    bits = random.Random(0).getrandbits(SUMS * FOLD)
    row = [1.0 if bits >> bit & 1 else -1.0 for bit in range(SUMS * FOLD)]
    return torch.tensor(row, device=device, dtype=torch.float32).view(SUMS, FOLD)


def fingerprint(torch: Any, tensors: Iterable[Any], signs: Any) -> Any:
    """Returns a tensor with the overall norm of `tensors`, followed by their SUMS signed sums."""
    folded = torch.zeros_like(signs[0])
    squares = torch.zeros_like(signs[0, 0])
    for tensor in tensors:
        flat = tensor.detach().reshape(-1)
        aligned = flat.numel() // FOLD * FOLD
        folded += flat[:aligned].view(-1, FOLD).sum(0, dtype=torch.float32)
        folded[: flat.numel() - aligned] += flat[aligned:]
        squares += torch.linalg.vector_norm(flat).float().square()
    return torch.cat([squares.sqrt().view(1), (signs * folded).sum(1)])


def is_shard(parameter: Any) -> bool:
    """Returns whether this rank holds only a shard of the parameter, as with FSDP1 or FSDP2."""
    placements = getattr(parameter, "placements", ())
    return is_flat_parameter(parameter) or any(placement.is_shard() for placement in placements)


class AsyncFingerprint:
    """A fingerprint that an accelerator computes and copies to the host without blocking."""

    def __init__(self, torch: Any, device: Any, compute: Callable[[], Any]) -> None:
        self._start = torch.Event(device=device, enable_timing=True)
        self._done = torch.Event(device=device, enable_timing=True)
        self._start.record()
        values = compute()
        pinned = torch.empty_like(values, device="cpu", pin_memory=True)
        self._values = pinned.copy_(values, non_blocking=True)
        self._done.record()

    def poll(self) -> tuple[list[float], float] | None:
        """Returns the fingerprint and the seconds that it took on the device, or None if it is not ready."""
        if not self._done.query():
            return None
        return self._values.tolist(), self._start.elapsed_time(self._done) / 1000


class WeightMonitor(logging.Handler):
    """Observes optimizer steps and torchft's commit log, and sends fingerprints with `report(kind, **fields)`."""

    def __init__(self, report: Send, loads: LoadTracker) -> None:
        super().__init__(logging.INFO)
        self._report = report
        self._loads = loads
        self._ranks = int(os.environ.get("WORLD_SIZE", "1"))
        self._training = False
        self._vote: CommittedStep | None = None
        self._enabled = True
        self._schedule = SamplingSchedule()
        self._signs: Any = None
        self._pending: tuple[WeightSample, AsyncFingerprint] | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Records a commit vote. The weights that it refers to stay unchanged until the next optimizer step."""
        fields = record.__dict__
        self._vote = None
        with contextlib.suppress(KeyError, TypeError, ValueError):
            if fields["commit_result"]:
                self._vote = CommittedStep(int(fields["quorum_id"]), int(fields["step"]))

    def watch(self) -> None:
        observer.before_update.subscribe(self.before_update)
        logging.getLogger("torchft_commits").addHandler(self)

    @property
    def _torch(self) -> Any:
        return sys.modules["torch"]

    def before_update(self, optimizer: Any, step: int) -> None:
        """Reports once that the program trains, and then fingerprints the weights of some commits."""
        vote = self._vote
        self._vote = None
        try:
            if step >= STEPS and not self._training:
                self._training = True
                self._report("stepped", world=world_size(), loaded=self._loads.loaded, saved=self._loads.newest_mtime)
            if self._pending:
                self._fetch(*self._pending)
            elif vote and self._enabled and self._schedule.due(vote.step, time.monotonic()):
                self._sample(vote, [p for group in optimizer.param_groups for p in group["params"]])
        except Exception as error:  # an unsupported tensor type must not stop training
            debug(f"the weights are no longer compared: {error!r}")
            self._enabled = False
            self._pending = None

    def _sample(self, vote: CommittedStep, parameters: Sequence[Any]) -> None:
        began = time.thread_time()  # CPU time, so that other load on the node does not count
        fragments = managers.parameters_by_fragment()
        if fragments:  # one outer optimizer may hold them all, and the others have local work
            synchronized = {id(p) for p in fragments[vote.step % len(fragments)]}
            parameters = [p for p in parameters if id(p) in synchronized]
        if not parameters:
            return
        local = [p.to_local() if hasattr(p, "to_local") else p for p in parameters]
        device = next(tensor.device for tensor in local if tensor.numel())
        if device.type == "cuda" and self._torch.cuda.is_current_stream_capturing():
            return  # these operations would be captured in the program's CUDA graph
        tensors = [t for t in local if t.numel() and t.device == device and t.is_floating_point()]
        if self._signs is None:
            self._signs = signs(self._torch, device)
        fields: WeightSample = {
            "quorum_id": vote.quorum_id,
            "step": vote.step,
            "size": sum(tensor.numel() for tensor in tensors),
            "whole": self._is_replicated(parameters),
            "fragments": max(1, len(fragments)),
        }
        compute = functools.partial(fingerprint, self._torch, tensors, self._signs)
        if device.type == "cpu":
            self._send(fields, compute().tolist())
        else:
            self._pending = fields, AsyncFingerprint(self._torch, device, compute)
        self._schedule.record_cost(time.thread_time() - began)

    def _fetch(self, fields: WeightSample, pending: AsyncFingerprint) -> None:
        result = pending.poll()
        if result is None:
            return
        values, device_seconds = result
        self._pending = None
        self._schedule.record_cost(max(self._schedule.cost, device_seconds))
        self._send(fields, values)

    def _send(self, fields: WeightSample, result: list[float]) -> None:
        self._report("weights", **fields, norm=result[0], sums=result[1:])

    def _is_replicated(self, parameters: Sequence[Any]) -> bool:
        """Returns whether all ranks of this replica must have equal weights.

        They must if DistributedDataParallel spans them and covers these parameters, unlike a rank's own experts. They
        also must if they have no process group, and so cannot have split the model.
        """
        if self._ranks == 1:
            return True
        if any(map(is_shard, parameters)):
            return False
        if world_size() == 1:
            return True
        spanning = [wrapper for wrapper in live_ddp_wrappers() if wrapper.process_group.size() == self._ranks]
        covered = {id(p) for wrapper in spanning if not wrapper.parameters_to_ignore for p in wrapper.parameters()}
        return all(id(p) in covered for p in parameters)


def add_ddp(wrapper: Any) -> None:
    """Records a DistributedDataParallel, which keeps its parameters equal across ranks."""
    if wrapper not in live_ddp_wrappers():
        _ddp_wrappers.append(weakref.ref(wrapper))


def live_ddp_wrappers() -> list[Any]:
    """Returns this process's DistributedDataParallel wrappers, newest first."""
    wrappers = [reference() for reference in reversed(_ddp_wrappers)]
    return [wrapper for wrapper in wrappers if wrapper is not None]


_ddp_wrappers: list[weakref.ref[Any]] = []
