"""Finds out whether a `titan` replica starts with its peers, after them, or after the end of the run."""

from __future__ import annotations

import enum
import time
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.train.replicas import donors, lighthouse
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan.finish_marker import is_finished

POLL_SECONDS = 0.05


class StartMode(str, enum.Enum):  # noqa: UP042 (ranks may run Python 3.10)
    """How a replica starts."""

    TOGETHER = "together"
    """With its peers, or inside an interval that it has restored: it trains until the regular sync step."""
    LATE = "late"
    """Into a running training: it synchronizes, and so heals, after one training step."""
    OVER = "over"
    """After another replica has finished the run."""


class Start(NamedTuple):
    mode: StartMode
    peer_sync_step: int = 0
    """Where the peers are, if this replica is late."""


@dataclass
class LateStart:
    """How far a replica has come in joining a running training.

    Attributes:
        is_pending: Whether it has started late and has not committed yet.
        peer_sync_step: Where the peers were when it started.
        found_no_donor: Whether the last commit was its first, and did not heal it.
    """

    is_pending: bool = False
    peer_sync_step: int = 0
    found_no_donor: bool = False


def probe_peers(info: RankInfo, steps: int, gather_seconds: float, peer_step: int | None) -> Start:
    """Waits until it is clear how this replica starts.

    Args:
        info: This rank.
        steps: The training steps of the run.
        gather_seconds: How long to wait for the other replicas of a common start.
        peer_step: The sync step of training peers, if the Manager has already found some.
    """
    began = time.monotonic()
    while True:
        if is_finished(info, steps):
            return Start(StartMode.OVER)
        if peer_step is not None:
            return Start(StartMode.LATE, peer_step)
        elapsed = time.monotonic() - began
        status = lighthouse.fetch_status(lighthouse.configured_url())
        if status is None:
            return Start(StartMode.TOGETHER)
        peers = _training_peers(status, info.replica)
        # Count only heartbeats since this start: a peer may have died together with this replica's last attempt.
        alive = peers & status.seen_within(elapsed)
        if alive:
            return Start(StartMode.LATE, max(status.members[name] for name in alive))
        has_gathered = len(status.replicas) >= info.replicas or elapsed > gather_seconds
        if has_gathered and not peers:
            return Start(StartMode.TOGETHER)
        time.sleep(POLL_SECONDS)


def _training_peers(status: lighthouse.LighthouseStatus, replica: int) -> set[str]:
    """Returns the IDs of the other replicas that may still be training."""
    if not donors.may_exist():
        return set()
    return {name for name in status.training if not name.startswith(f"replica_{replica}:")}


def peers_are_ahead(sync_step: int) -> bool:
    """Returns whether the Lighthouse shows a training replica beyond this sync step."""
    status = lighthouse.fetch_status(lighthouse.configured_url())
    if status is None:
        return False
    return any(status.members[name] > sync_step for name in status.training)
