"""Subclasses that override private methods of torchft."""

# No postponed annotations: DistributedDataParallel checks those of its communication hook.
from typing import Any

import torch
import torch.distributed
import torchft

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import require


class ManagerBase(torchft.Manager):  # type: ignore[misc]
    """Adds the `on_healed` hook to torchft's Manager."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        with applying("quorum_hooks"):
            require(super(), "_apply_pending_state_dict")
            require(torchft.manager.ManagerClient, "_quorum")

    def on_healed(self) -> None:
        """Called after this rank has loaded a peer's state."""

    def _apply_pending_state_dict(self) -> None:
        received = self._pending_state_dict is not None
        super()._apply_pending_state_dict()
        if received:
            self.on_healed()


class DistributedDataParallelBase(torchft.DistributedDataParallel):  # type: ignore[misc]
    """Returns the gradient bucket even if its all-reduce failed. The Manager then refuses to commit the step."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        with applying("ddp_hook"):
            require(super(), "_comm_hook")
        super().__init__(*args, **kwargs)

    @staticmethod
    def _comm_hook(state: Any, bucket: torch.distributed.GradBucket) -> torch.futures.Future[torch.Tensor]:
        state.allreduce(bucket.buffer()).wait()  # never raises: the Manager records the error
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future
