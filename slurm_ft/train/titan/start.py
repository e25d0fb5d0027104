"""Finds out whether a `titan` replica starts with its peers, after them, or after the end of the run.

A marker file stops the replicas that start after the training has finished.
"""

from __future__ import annotations

import enum
import json
import logging
import time
from pathlib import Path
from typing import NamedTuple

from slurm_ft.train.recovery.rollbacks import Rollbacks
from slurm_ft.train.replicas import donors, lighthouse
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.session import session_id
from slurm_ft.train.runtime.shared_runs import replicas_per_job
from slurm_ft.util.coherence import read_shared
from slurm_ft.util.files import write_json

logger = logging.getLogger(__name__)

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


class LateStart:
    """Whether this replica is still joining a running training."""

    def __init__(self) -> None:
        self._peer_sync_step: int | None = None

    @property
    def is_pending(self) -> bool:
        """Whether it has started late and has not committed yet."""
        return self._peer_sync_step is not None

    def begin(self, peer_sync_step: int) -> None:
        self._peer_sync_step = peer_sync_step

    def end(self) -> None:
        self._peer_sync_step = None

    def peers_had_reached(self, sync_step: int) -> bool:
        """Returns whether the peers were at this sync step, or beyond, when the pending start began."""
        assert self._peer_sync_step is not None
        return self._peer_sync_step >= sync_step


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
        has_gathered = len(status.replicas) >= replicas_per_job(info) or elapsed > gather_seconds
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


def mark_finished(info: RankInfo, steps: int) -> None:
    """Records in the run folder that a replica has committed all training steps.

    A write error, such as a full disk, only causes a warning. A replica that starts later may then train needlessly.
    """
    if info.run is None or info.rank != 0:
        return
    file = info.titan_folder / "finished.json"
    marker = {"steps": steps, "replica": info.replica, "session": _training_id(info.run)}
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_json(file, marker)
    except OSError as error:
        logger.warning("cannot write the completion marker %s: %s", file, error.strerror or error)


def _training_id(run: Path) -> str:
    """Names this session and its rollbacks, one of which may have overtaken the end of the training."""
    rollbacks = Rollbacks().count()
    return f"{session_id(run)}-{rollbacks}" if rollbacks else session_id(run)


def is_finished(info: RankInfo, steps: int) -> bool:
    """Returns whether a replica has finished at least `steps` training steps in this session.

    The marker of an earlier session is ignored: that session did not succeed, so its result may not be on disk.
    """
    if info.run is None or not info.fault_tolerant:
        return False
    try:
        marker = json.loads(read_shared(info.titan_folder / "finished.json"))
        return bool(marker["steps"] >= steps and marker["session"] == _training_id(info.run))
    except (OSError, ValueError, KeyError, TypeError):
        return False
