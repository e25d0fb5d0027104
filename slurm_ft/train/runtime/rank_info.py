"""Reads a rank's position from its environment variables. Needs only the standard library."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from slurm_ft import env
from slurm_ft.errors import UsageError

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


@dataclass(frozen=True)
class RankInfo:
    """This rank's position in the run."""

    fault_tolerant: bool = False
    """Whether the replicas train one model through torchft."""
    replica: int = 0
    """The replica's number among those that train one model."""
    replicas: int = 1
    min_replicas: int = 1
    rank: int = 0
    ranks: int = 1
    """The number of ranks in each replica."""
    attempt: int = 1
    run: Path | None = None

    @classmethod
    def from_environ(cls, environ: Mapping[str, str] = os.environ) -> RankInfo:
        """Reads the rank's environment variables. Raises UsageError if a numeric one is not an integer."""

        def number(name: str, default: int) -> int:
            text = environ.get(name) or str(default)
            try:
                return int(text)
            except ValueError:
                hint = "unset it or set it to an integer"
                raise UsageError(f"{name} is {text!r}, not a number", hint) from None

        group = environ.get(env.REPLICA_GROUP_ID, "")
        run = environ.get(env.RUN)
        return cls(
            fault_tolerant=bool(environ.get(env.LIGHTHOUSE) and group),
            replica=number(env.REPLICA_GROUP_ID, 0),
            replicas=number(env.NUM_REPLICA_GROUPS, 1),
            min_replicas=number(env.MIN_REPLICAS, 1),
            rank=number("RANK", 0),
            ranks=number("WORLD_SIZE", 1),
            attempt=number(env.ATTEMPT, 1),
            run=Path(run) if run else None,
        )

    def in_group(self, group: ProcessGroup | None = None) -> RankInfo:
        """Takes `rank` and `ranks` from a process group, if torch.distributed is initialized.

        A script that spawns its ranks itself may not set torchrun's variables.
        """
        distributed = sys.modules.get("torch.distributed")
        if distributed is None or not distributed.is_available() or not distributed.is_initialized():
            return self
        return replace(self, rank=distributed.get_rank(group), ranks=distributed.get_world_size(group))

    @property
    def is_restart(self) -> bool:
        return self.attempt > 1

    @property
    def titan_folder(self) -> Path:
        """The directory for torchtitan's outputs, shared by all replicas."""
        return self.run / "titan" if self.run else Path("outputs")


def global_rank(group: ProcessGroup | None = None) -> int:
    """Returns this rank's number across all replicas. Without replicas, that is `torch.distributed.get_rank(group)`.

    Args:
        group: A process group within the replica, such as the data parallel one. Defaults to all its ranks.
    """
    info = RankInfo.from_environ().in_group(group)
    return info.replica * info.ranks + info.rank


def global_world_size(group: ProcessGroup | None = None) -> int:
    """Returns the number of ranks in all replicas, including those that are down.

    Args:
        group: As for `global_rank`.
    """
    info = RankInfo.from_environ().in_group(group)
    return info.replicas * info.ranks
