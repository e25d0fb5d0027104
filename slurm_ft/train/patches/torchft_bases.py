"""Subclasses that override private methods of torchft."""

# No postponed annotations: DistributedDataParallel checks those of its communication hook.
import contextlib
import os
from typing import Any

import torch
import torch.distributed
import torchft

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import require


class ManagerBase(torchft.Manager):  # type: ignore[misc]
    """Adds the `on_healed` hook to torchft's Manager, and keeps the file system out of its quorums."""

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

    def _update_fr_path(self) -> None:
        """torchft creates a directory for each quorum's flight recorder dumps, and fails the vote if it cannot."""
        with applying("dump_path"):
            prefix = self._original_fr_dump_temp_file
            if prefix is None:
                return
            torch_appends_rank = os.environ.get("TORCH_FR_DUMP_DYNAMIC_FILE_NAME", "0") == "0"
            rank = "" if torch_appends_rank else self._group_rank
            os.environ["TORCH_FR_DUMP_TEMP_FILE"] = f"{prefix}_quorum_{self._quorum_id}_{self._replica_id}_{rank}"
            is_starting = self._quorum_id < 0
            if is_starting:
                with contextlib.suppress(OSError):
                    os.makedirs(os.path.dirname(prefix), exist_ok=True)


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
