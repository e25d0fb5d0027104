"""Finds the states that all ranks of a replica have. Each rank has only its own shard."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta

import torch.distributed as dist

from slurm_ft.keeper.client import REPLY_TIMEOUT
from slurm_ft.train.recovery.candidate import Candidate
from slurm_ft.train.runtime.communication.collectives import ReplicaGroup
from slurm_ft.train.runtime.timeouts import default_timeouts

Identity = tuple[int, str, str]


def identity(candidate: Candidate) -> Identity:
    """Returns a key that is equal for the parts of one state, in any kind of memory.

    The step alone is not enough, because two attempts may differ at the same step.
    """
    return candidate.step, candidate.status, candidate.path


def in_all_ranks(own: Sequence[Candidate], environ: Mapping[str, str], name: str = "") -> list[Candidate]:
    """Returns those of this rank's candidates for the state `name` that every rank has. A collective."""
    common = intersect({identity(candidate) for candidate in own}, environ, name)
    return [candidate for candidate in own if identity(candidate) in common]


def intersect(own: set[Identity], environ: Mapping[str, str], name: str = "") -> set[Identity]:
    """Returns the identities that all ranks have passed. Raises if a rank does not call in time.

    It needs no process group, which a torchft replica may lack.
    """
    timeout = timedelta(seconds=default_timeouts(environ).get("keeper", REPLY_TIMEOUT))  # a rank may be fetching a copy

    def connect() -> dist.Store:
        store = dist.TCPStore(environ["MASTER_ADDR"], int(environ["MASTER_PORT"]), is_master=False, timeout=timeout)
        return dist.PrefixStore(f"slurm_ft/kept/{name}", store)

    ranks = ReplicaGroup(connect, int(environ.get("RANK", "0")), int(environ.get("WORLD_SIZE", "1")), timeout)
    return ranks.reduce(own, lambda sets: set.intersection(*sets))
