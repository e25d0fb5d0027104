"""Judges whether a rank's state may take part in a sync step. The Manager acts on the results."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from slurm_ft.train.replicas import outsiders
from slurm_ft.train.runtime.rank_info import RankInfo


def would_use_torn_state(transport: Any, errored: Callable[[], Exception | None]) -> bool:
    """Returns whether this rank's state is partly overwritten, and cannot wait for another heal."""
    if not getattr(transport, "torn", False):
        return False
    is_taken_for_donor = transport.asked_while_torn
    step_would_commit = errored() is None
    return bool(is_taken_for_donor or step_would_commit)


def require_healed(quorum: Any, step: int, lineage: int | None) -> None:
    """Raises RuntimeError if this rank has missed its replica's heal. Without a fence, `lineage` is None.

    torchft requests the quorum with the step of whichever rank calls last. If that rank is up to date, a rank that is
    behind never heals.
    """
    if step != quorum.max_step:
        raise RuntimeError(f"this rank is at sync step {step}, but its replica was healed to {quorum.max_step}")
    if lineage is None:
        return
    if quorum.lineage and lineage != quorum.lineage:
        raise RuntimeError(f"this rank missed the healing of its replica at sync step {quorum.max_step}")


def find_possibly_trained(step: int, members: frozenset[str]) -> list[str]:
    """Returns the live replicas outside the quorum, if this restarted replica would start over from step 0."""
    would_start_over = step == 0 and RankInfo.from_environ().is_restart
    if not would_start_over:
        return []
    return outsiders.find_all(members)
