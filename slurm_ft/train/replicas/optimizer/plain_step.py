"""Ordinary training, for a converted script under `python` or torchrun: no Lighthouse, no quorum and no vote.

The gradients stay those of DDP or FSDP, and are applied even if they are not finite. The loaders and the checkpoints
work as with replicas, so a training can move between the two.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence

import torch

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train.patches.foreach import divide_all
from slurm_ft.train.replicas.optimizer.missed_end import MissedEnd
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.replicas.optimizer.step import Step, StepPhase
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.shards import local_shard
from slurm_ft.util import procfs

AGENT_MODULE = "slurm_ft.agent.main"


def require_only_replica(environ: Mapping[str, str] = os.environ) -> None:
    """Raises UsageError if this process may be one of several replicas, which would each train their own model."""
    info = RankInfo.from_environ(environ)
    if info.replicas > 1 or info.replica > 0:
        raise UsageError(
            f"this is one of several replicas, but there is no Lighthouse ({env.LIGHTHOUSE} is unset)",
            "start the job with slurm-ft, and install torchft beside it",
        )
    if not environ.get(env.NUM_REPLICA_GROUPS) and _descends_from_agent():
        raise UsageError(
            "slurm-ft has started this script, but its variables have not arrived, so there is no Lighthouse",
            "remove what clears the environment from the command, such as `env -i` or `--cleanenv`",
        )


def _descends_from_agent() -> bool:
    pid = os.getppid()
    with contextlib.suppress(OSError):  # the process has exited, or is hidden
        while pid:
            if AGENT_MODULE in procfs.argv(pid):
                return True
            pid = procfs.stat(pid).parent
    return False


class LoneManager:
    """Counts the steps in place of torchft's Manager, with the same `state_dict`."""

    joining = False
    last_quorum = None

    def __init__(self) -> None:
        self.syncs = 0
        self._state = {"step": 0, "batches_committed": 0}

    def current_step(self) -> int:
        return self._state["step"]

    def count_step(self) -> None:
        self._state = {name: count + 1 for name, count in self._state.items()}

    def state_dict(self) -> dict[str, int]:
        return dict(self._state)

    def load_state_dict(self, state_dict: Mapping[str, int]) -> None:
        self._state = {name: state_dict[name] for name in self._state}

    def participating_rank(self) -> int:
        return 0

    def shutdown(self, wait: bool = True) -> None:
        """Does nothing. Scripts call it on torchft's Manager."""


class PlainStep(Step):
    """The step of a replica without peers, which always commits."""

    manager: LoneManager

    def __init__(self, manager: LoneManager, state: ReplicatedState, missed_end: MissedEnd) -> None:
        super().__init__(manager, state, missed_end)
        self.steady = True
        self.applies = True
        self._batches = 0

    def current_step(self) -> int:
        return self.manager.current_step()

    @property
    def member(self) -> tuple[int, int]:
        return 0, 1

    @property
    def failed(self) -> bool:
        return False

    @property
    def batches(self) -> float:
        return self._batches

    def writers_ahead(self) -> list[str]:
        return []

    def expect_backward(self, last: bool = True) -> None:
        """Does nothing, because no reduction between replicas could overlap with the pass."""

    def join(self) -> bool:
        self.state.loaders.verify()
        self.state.roll_back()
        return True

    def reduce(self, batches: int, flags: torch.Tensor | None = None) -> list[float]:
        self._batches = batches
        return [] if flags is None else list(flags.tolist())

    def broadcast(self, tensors: Sequence[torch.Tensor], is_source: bool) -> list[torch.Tensor]:
        return list(tensors)

    def vote(self) -> bool:
        if self._batches > 1:
            gradients = [parameter.grad for parameter in self.state.optimized() if parameter.grad is not None]
            divide_all([local_shard(gradient) for gradient in gradients], self._batches)
        self.metrics.publish([self.metrics.encode()])
        self.manager.syncs += 1
        return True

    def conclude(self, committed: bool) -> None:
        self.phase = StepPhase.COMMITTED
        self.state.end_step(committed)

    def average(self) -> None:
        self.announce(global_batch=False)
        self.join()
        self.reduce(batches=1)
        self.vote()
        if self.stream:
            position = self.stream.attachment()
            if position:
                self.stream.end_step([position], rewind=False)
        self.conclude(committed=True)

    def check_averaged(self) -> None:
        """Does nothing, because there are no other replicas."""

    def finish(self) -> None:
        if self.phase is StepPhase.COMMITTED:
            self.manager.count_step()
        super().finish()
