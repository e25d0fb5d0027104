"""Finds the states that all ranks of a replica have. Each rank has only its own shard."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import timedelta

from slurm_ft.keeper.client import REPLY_TIMEOUT
from slurm_ft.train.recovery.candidate import Candidate
from slurm_ft.train.runtime.timeouts import default_timeouts

Identity = tuple[int, str, str]
_selections: Counter[tuple[str, int]] = Counter()
"""How often each rank has selected for each name, so that no selection reads the keys of an earlier one."""


def identity(candidate: Candidate) -> Identity:
    """Is equal for the parts of one state, in any kind of memory. Two attempts may differ at the same step."""
    return candidate.step, candidate.status, candidate.path


def in_all_ranks(own: Sequence[Candidate], environ: Mapping[str, str], name: str = "") -> list[Candidate]:
    """Returns those of this rank's candidates for the state `name` that every rank has. A collective."""
    common = intersect({identity(candidate) for candidate in own}, environ, name)
    return [candidate for candidate in own if identity(candidate) in common]


def intersect(own: set[Identity], environ: Mapping[str, str], name: str = "") -> set[Identity]:
    """Rank 0 collects the sets, so each rank makes two requests. The store raises if a rank does not call in time."""
    rank = int(environ.get("RANK", "0"))
    ranks = int(environ.get("WORLD_SIZE", "1"))
    if ranks == 1:
        return own
    from torch.distributed import TCPStore

    timeout = timedelta(seconds=default_timeouts(environ).get("keeper", REPLY_TIMEOUT))  # a rank may be fetching a copy
    store = TCPStore(environ["MASTER_ADDR"], int(environ["MASTER_PORT"]), is_master=False, timeout=timeout)
    _selections[name, rank] += 1
    prefix = f"slurm_ft/kept/{name}/{_selections[name, rank]}"
    if rank > 0:
        store.set(f"{prefix}/{rank}", json.dumps(sorted(own)))
        return _parse(store.get(f"{prefix}/common"))
    others = store.multi_get([f"{prefix}/{other}" for other in range(1, ranks)])
    common = own.intersection(*map(_parse, others))
    store.set(f"{prefix}/common", json.dumps(sorted(common)))
    return common


def _parse(data: bytes) -> set[Identity]:
    return {(step, status, path) for step, status, path in json.loads(data)}
