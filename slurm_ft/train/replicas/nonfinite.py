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

OptimizerState = dict[torch.Tensor, Any]


def warn_nonfinite(step: int | None) -> None:
    """Writes to this rank's log that its gradient has got a step rejected."""
    replica = RankInfo.from_environ().replica
    node = os.environ.get(env.HOST, socket.gethostname())
    message = f"step {step} is rejected: replica {replica} on {node} has a non-finite gradient"
    print(f"slurm-ft: {message}", file=sys.stderr, flush=True)


def report_nonfinite(step: int | None, is_mismatch: bool = False) -> None:
    """Tells the controller that this node may be faulty (core/nonfinite.py). A mismatch in a replay counts the same."""
    progress.send("nonfinite", step=step, mismatch=is_mismatch)


class NonFiniteStreak:
    """Counts this replica's consecutive non-finite results, and ends the rank when there are `limit` of them.

    The controller then judges whether the model or the node is at fault (core/nonfinite_streaks.py).
    """

    def __init__(self, what: str = "gradients", limit: int = MAX_NONFINITE) -> None:
        self._what = what
        self._limit = limit
        self._first_step = 0
        self.length = 0

    def reset(self) -> None:
        self.length = 0

    def extend(self, step: int) -> None:
        """Counts the result of `step`, which counts from 1. Raises FloatingPointError at the limit."""
        if not self.length:
            self._first_step = step
        self.length += 1
        if self.length >= self._limit:
            progress.send("nonfinite_streak", first=self._first_step, last=step)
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
        """Checks the tensor of an all-reduce before that starts. Takes the arguments of `Manager.allreduce`."""
        self._step = step
        is_summed = any(reduce_op == operation for operation in (dist.ReduceOp.AVG, dist.ReduceOp.SUM))
        shard = local_shard(tensor)
        if not is_summed or not _is_gradient(shard):
            return
        finite = extremes(shard).isfinite().all()  # stays on the device, so the backward pass does not wait
        self._finite.append(finite)
        is_retry = step == self._failed_step
        if is_retry:
            shard.masked_fill_(~finite, 0)

    def accepts(self, participating: bool, sum_across: Callable[[torch.Tensor], Any]) -> bool:
        """Returns whether the step may commit. This is a collective across replicas, if anything has been added."""
        flags = self._finite
        self._finite = []
        if not flags:
            return True
        device = flags[0].device
        is_finite = True
        if participating and not self.loss_is_scaled:
            is_finite = torch.stack([flag.to(device) for flag in flags]).all().item()
        is_retry = self._step == self._failed_step
        rejects = not is_finite and not is_retry

        rejections = torch.tensor([float(rejects)], device=device)
        sum_across(rejections)
        if rejects:
            self._failed_step = self._step
            warn_nonfinite(self._step)
            report_nonfinite(self._step)
        if is_finite:
            self._streak.reset()
        else:
            self._streak.extend(self._step + 1)
        return not rejections.item()


def _is_gradient(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor is to be checked. Scalars are taken for metrics, which may be NaN."""
    if not tensor.is_floating_point() or tensor.is_sparse:
        return False
    return bool(tensor.ndim > 0 and tensor.numel() > 0)


class IntervalGuard:
    """Checks a replica's local state before each sync step, and before a healing peer can read it.

    A replica with NaN or infinity in any rank contributes nothing to the average, which its peers commit as usual. It
    continues from that average, with a new inner optimizer state. A buffer with NaN gets its last checked value.
    """

    def __init__(self, interval: Interval) -> None:
        self._interval = interval
        self._fragments = fragments(interval.sync.target)
        if self._fragments:
            self._model = torch.nn.ModuleList([fragment.module for fragment in self._fragments])
        else:  # LocalSGD
            self._model = torch.nn.ModuleList([interval.sync.model])
        self._buffers = StepBuffers(self._model)
        self._streak = NonFiniteStreak("sync intervals", MAX_NONFINITE_INTERVALS)

    def check(self) -> None:
        """Checks this replica's state, and repairs it if it is not finite. Call it in all ranks.

        Raises:
            FloatingPointError: The state cannot be repaired, or keeps breaking.
        """
        manager = self._interval.sync.manager
        states = [dict(optimizer.state) for optimizer in self._interval.optimizers]
        is_finite = self._has_finite_state(states)
        if not self._in_any_rank(not is_finite):
            self._buffers.before = self._buffers.copy()
            if manager.contributes:
                self._streak.reset()
            return

        step = progress.latest.get("step", manager.current_step())
        is_own_work = manager.contributes and not manager.catching_up  # and not a retry, or a peer's state
        if is_own_work and not is_finite:
            warn_nonfinite(step)
            report_nonfinite(step)
        manager.contributes = False
        self._repair(states)
        if is_own_work:
            self._streak.extend(step)

    def _has_finite_state(self, optimizer_states: list[OptimizerState]) -> bool:
        if not self._has_finite_weights() or not all_finite(optimizer_states):
            return False
        return all_finite(self._buffers.live(), allow_inf=True)

    def _repair(self, optimizer_states: list[OptimizerState]) -> None:
        """Discards the interval's work: resets the weights, the damaged buffers and the inner optimizers."""
        self._interval.reset_weights()
        damaged = [name for name, buffer in self._buffers.live().items() if not all_finite(buffer, allow_inf=True)]
        self._buffers.assign({name: self._buffers.before[name] for name in damaged})
        for state in optimizer_states:
            _reset(state)
        if self._fragments:
            self.require_finite_weights()

    def require_finite_weights(self) -> None:
        """Raises FloatingPointError if a trained parameter has NaN or infinity."""
        if not self._has_finite_weights():
            raise FloatingPointError("the weights are not finite, and there is no finite copy to continue from")

    def _has_finite_weights(self) -> bool:
        return all_finite([parameter for parameter in self._model.parameters() if parameter.requires_grad])

    def _in_any_rank(self, condition: bool) -> bool:
        ranks = ManagerView(self._interval.sync.manager).ranks_per_replica
        has_group_of_replica = ranks > 1 and dist.is_initialized() and dist.get_world_size() == ranks
        if not has_group_of_replica:
            return condition
        return collectives.replica().any(condition)


def _reset(state: OptimizerState) -> None:
    """Zeroes an optimizer's moments and step counts. It works in place, because the keeper may own the memory."""
    for parameter, entry in state.items():
        if isinstance(entry, dict):
            _reset_entry(parameter, entry)


def _reset_entry(parameter: torch.Tensor, entry: dict[str, Any]) -> None:
    for key, value in entry.items():
        if isinstance(value, torch.Tensor):
            is_moment = value.is_floating_point() and value.shape == parameter.shape
            if key == "step" or is_moment or not all_finite(value):
                local_shard(value).zero_()
        elif key == "step":
            entry[key] = 0
