"""Selects the kept state from which all ranks of a replica resume."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import NamedTuple

from slurm_ft.keeper.client import REPLY_TIMEOUT
from slurm_ft.train.runtime.timeouts import default_timeouts

LIVE = "live"
SNAPSHOT = "snapshot"
JIT = "jit"
NONE = "none"
NEIGHBOR = "neighbour"
"""The source that is reported for a snapshot from another node. Stored events use this spelling."""


class Candidate(NamedTuple):
    """A state from which a rank could resume. `status` is `pending` before the step's sync step, and else `settled`."""

    source: str
    step: int
    status: str = ""


def choose(candidates: Sequence[Sequence[Candidate]], newer_than: int = -1) -> Candidate | None:
    """Returns the newest state after step `newer_than` that every rank has, or None. Prefers live state to a snapshot.

    The source may differ between ranks. The result has that of the first rank.
    """
    if not candidates:
        return None
    common = set.intersection(*({(candidate.step, candidate.status) for candidate in rank} for rank in candidates))
    eligible = [
        candidate
        for candidate in candidates[0]
        if (candidate.step, candidate.status) in common and candidate.step > newer_than
    ]
    return max(
        eligible, key=lambda candidate: (candidate.step, candidate.status, candidate.source == LIVE), default=None
    )


def local_candidate(candidates: Sequence[Candidate], chosen: Candidate) -> Candidate:
    """Returns this rank's candidate for the chosen step, preferring live state."""
    same = [candidate for candidate in candidates if (candidate.step, candidate.status) == (chosen.step, chosen.status)]
    return min(same, key=lambda candidate: candidate.source != LIVE)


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
