"""Reports this rank's non-finite gradients, and keeps them out of the averages of a script's own Manager.

Each way to train has its own response to such a gradient:

- `ReplicatedOptimizer` rejects the step, and the loader continues with the next batch. With a GradScaler, it is a fault
  only if the scale has fallen to 1 and other replicas are finite.
- With `GlobalBatchLoader` or `titan --constant-batch`, other replicas retry the micro-batches, and the node is blamed
  only if they succeed. After three failures the data is at fault: the step counts, but gets no update.
- `titan --mode per-step` repeats at most one step. A replica whose gradient stays non-finite is left out of the
  average, and a replica whose weights are not finite restarts and heals.
- `titan` with DiLoCo or LocalSGD skips that replica's batch.
- `DiLoCo` and `LocalSGD` use IntervalGuard. LocalSGD raises FloatingPointError if no replica is finite.
- A script's own Manager uses GradientGuard, which reads each tensor once, and all-reduces one more number per step.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from slurm_ft import env
from slurm_ft.train.patches.torch import on_loss_scaling
from slurm_ft.train.patches.torchft_internals import ManagerView, fragments
from slurm_ft.train.replicas.healing.catch_up.interval import Interval
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.buffers import StepBuffers
from slurm_ft.train.state.finite import all_finite, extremes
from slurm_ft.train.state.shards import local_shard

MAX_NONFINITE = 20
"""Consecutive non-finite gradients after which a replica raises an error."""
MAX_NONFINITE_INTERVALS = 5


def warn_nonfinite(step: int | None) -> None:
    replica = RankInfo.from_environ().replica
    node = os.environ.get(env.HOST, socket.gethostname())
    message = f"step {step} is rejected: replica {replica} on {node} has a non-finite gradient"
    print(f"slurm-ft: {message}", file=sys.stderr, flush=True)


def report_nonfinite(step: int | None, is_mismatch: bool = False) -> None:
    """Tells the controller that this node may be faulty (core/nonfinite.py). A mismatch in a replay counts the same."""
    progress.send("nonfinite", step=step, mismatch=is_mismatch)


class NonFiniteStreak:
    """Counts this replica's consecutive non-finite results, and ends the rank when there are `limit` of them."""

    def __init__(self, what: str = "gradients", limit: int = MAX_NONFINITE) -> None:
        self._what = what
        self._limit = limit
        self.length = 0

    def reset(self) -> None:
        self.length = 0

    def extend(self, step: int | None) -> None:
        """Counts the result of `step`. Raises FloatingPointError at the limit."""
        self.length += 1
        if self.length >= self._limit:
            raise FloatingPointError(f"the last {self.length} {self._what} were not finite, up to step {step}")


class GradientGuard:
    """Checks what a script sums or averages through its Manager, as torchft's DistributedDataParallel does.

    A non-finite gradient makes all replicas reject the step. The script may repeat it on the same bad batch, so in the
    retry the affected tensors count as zeros. A GradScaler skips such updates itself, and must get to see them.
    """

    loss_is_scaled = False

    def __init__(self) -> None:
        self._finite: list[torch.Tensor] = []
        self._step = 0
        self._streak = NonFiniteStreak()
        self._failed_step: int | None = None
        on_loss_scaling(torch.amp.GradScaler, self._on_scaling)

    @classmethod
    def _on_scaling(cls) -> None:
        cls.loss_is_scaled = True

    def reset(self) -> None:
        self._finite = []

    def add(
        self, step: int, tensor: torch.Tensor, should_quantize: bool = False, reduce_op: Any = dist.ReduceOp.AVG
    ) -> None:
        """Takes the arguments of an all-reduce before it starts. Scalars are taken for metrics, which may be NaN."""
        summed = any(reduce_op == operation for operation in (dist.ReduceOp.AVG, dist.ReduceOp.SUM))
        self._step = step
        shard = local_shard(tensor)
        is_gradient = shard.is_floating_point() and shard.ndim and shard.numel() and not shard.is_sparse
        if summed and is_gradient:
            finite = extremes(shard).isfinite().all()  # stays on the device, so the backward pass does not wait
            self._finite.append(finite)
            if self._step == self._failed_step:
                shard.masked_fill_(~finite, 0)

    def accepts(self, participating: bool, sum_across: Callable[[torch.Tensor], Any]) -> bool:
        """Returns whether the step may commit. This is a collective across replicas, if anything has been added."""
        flags = self._finite
        self._finite = []
        if not flags:
            return True
        device = flags[0].device
        counts = participating and not self.loss_is_scaled
        nonfinite = counts and not torch.stack([flag.to(device) for flag in flags]).all().item()
        rejects = nonfinite and self._step != self._failed_step
        rejections = torch.tensor([float(rejects)], device=device)
        sum_across(rejections)
        if rejects:
            self._failed_step = self._step
            warn_nonfinite(self._step)
            report_nonfinite(self._step)
        if nonfinite:
            self._streak.extend(self._step)
        else:
            self._streak.reset()
        return not rejections.item()


class IntervalGuard:
    """Checks a replica's local state before each sync step, and before a healing peer can read it.

    A replica with NaN or infinity in any rank contributes nothing to the average, which its peers commit as usual. It
    continues from that average, with a new inner optimizer state. A buffer with NaN gets its last checked value.
    """

    def __init__(self, interval: Interval) -> None:
        self._interval = interval
        self._fragments = fragments(interval.sync.target)
        self._model = torch.nn.ModuleList([part.module for part in self._fragments] or [interval.sync.model])
        self._buffers = StepBuffers(self._model)
        self._streak = NonFiniteStreak("sync intervals", MAX_NONFINITE_INTERVALS)

    def check(self) -> None:
        """Call it in all ranks. Raises FloatingPointError if the state cannot be repaired, or keeps breaking."""
        manager = self._interval.sync.manager
        states = [dict(optimizer.state) for optimizer in self._interval.optimizers]
        finite = self._has_finite_weights() and all_finite(states) and all_finite(self._buffers.live(), allow_inf=True)
        if not self._in_any_rank(not finite):
            self._buffers.before = self._buffers.copy()
            if manager.contributes:
                self._streak.reset()
            return
        step = progress.latest.get("step", manager.current_step())
        is_own_work = manager.contributes and not manager.catching_up  # and not a retry, or a peer's state
        if is_own_work and not finite:
            warn_nonfinite(step)
            report_nonfinite(step)
        manager.contributes = False
        self._interval.reset_weights()
        damaged = [name for name, buffer in self._buffers.live().items() if not all_finite(buffer, allow_inf=True)]
        self._buffers.assign({name: self._buffers.before[name] for name in damaged})
        for state in states:
            _reset(state)
        if self._fragments:
            self.require_finite_weights()
        if is_own_work:
            self._streak.extend(step)

    def require_finite_weights(self) -> None:
        if not self._has_finite_weights():
            raise FloatingPointError("the weights are not finite, and there is no finite copy to continue from")

    def _has_finite_weights(self) -> bool:
        return all_finite([parameter for parameter in self._model.parameters() if parameter.requires_grad])

    def _in_any_rank(self, condition: bool) -> bool:
        ranks = ManagerView(self._interval.sync.manager).ranks_per_replica
        if ranks == 1 or not dist.is_initialized() or dist.get_world_size() != ranks:
            return condition
        return collectives.replica().any(condition)


def _reset(state: dict[torch.Tensor, Any]) -> None:
    """Zeroes an optimizer's moments and step counts. It works in place, because the keeper may own the memory."""
    for parameter, entry in state.items():
        for key, value in entry.items() if isinstance(entry, dict) else ():
            if not isinstance(value, torch.Tensor):
                entry[key] = 0 if key == "step" else value
                continue
            is_moment = value.is_floating_point() and value.shape == parameter.shape
            if key == "step" or is_moment or not all_finite(value):
                local_shard(value).zero_()
