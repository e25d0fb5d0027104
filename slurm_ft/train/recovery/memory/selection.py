"""Finds the states in memory that all ranks of a replica have. Each rank has only its own shard."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import timedelta

from slurm_ft.keeper.client import REPLY_TIMEOUT
from slurm_ft.train.recovery.candidate import Candidate
from slurm_ft.train.runtime.timeouts import default_timeouts


def in_all_ranks(own: Sequence[Candidate], environ: Mapping[str, str], name: str = "") -> list[Candidate]:
    """Returns those of this rank's candidates whose step every rank has, in any kind of memory. A collective."""
    steps = ({(candidate.step, candidate.status) for candidate in rank} for rank in exchange(own, environ, name))
    common = set.intersection(*steps)
    return [candidate for candidate in own if (candidate.step, candidate.status) in common]


def exchange(candidates: Sequence[Candidate], environ: Mapping[str, str], name: str = "") -> list[list[Candidate]]:
    """Returns the candidates of all ranks for the state `name`. The store raises if a rank does not call in time."""
    rank = int(environ.get("RANK", "0"))
    ranks = int(environ.get("WORLD_SIZE", "1"))
    if ranks == 1:
        return [list(candidates)]
    from torch.distributed import TCPStore

    timeout = timedelta(seconds=default_timeouts(environ).get("keeper", REPLY_TIMEOUT))  # a rank may be fetching a copy
    store = TCPStore(environ["MASTER_ADDR"], int(environ["MASTER_PORT"]), is_master=False, timeout=timeout)
    keys = [f"slurm_ft/kept/{name}/{number}" for number in range(ranks)]
    store.set(keys[rank], json.dumps(candidates))
    return [[Candidate(*candidate) for candidate in json.loads(store.get(key))] for key in keys]
