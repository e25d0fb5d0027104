"""Records the stages of a replica's restart in its incident, and recognizes when the replica has recovered.

It has recovered at the first commit of its new attempt. If that attempt joins no quorum, its first progress suffices.
If it need not report progress, the start of its ranks does.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.phases import RESUMED
from slurm_ft.core.state import BY_STEP, IN_PLACE, SPARE
from slurm_ft.observe.incidents import (
    COMM_ABORT,
    LEFT_OUT,
    Incident,
    Vote,
)


class Recovery(enum.Enum):
    """What an event shows about a restarted replica."""

    PENDING = enum.auto()
    COMMITTED = enum.auto()
    RUNNING = enum.auto()
    """It has recovered, and no commit is expected."""


def record_restart(
    incident: Incident, event: Event, t: float, votes: Sequence[Vote], expects_progress: bool
) -> Recovery:
    """Records an event of the replica of an open incident. Returns whether it shows a recovery."""
    data = event.data
    if event.kind is Kind.HOST_REPLACED:
        has_own_node_returned = data.get("bad") == data.get("spare")
        incident.restart_level = "" if has_own_node_returned else SPARE
    elif event.kind is Kind.STEP_LAUNCHED and incident.restart_level != SPARE:
        incident.restart_level = BY_STEP
    elif event.kind is Kind.RANKS_STARTED and incident.relaunched_attempt is None:
        _record_relaunch(incident, event, t)
        if data.get("recovered") or not expects_progress:  # the processes of a mesh need not report progress
            return Recovery.RUNNING
    elif incident.relaunched_attempt is not None and data.get("attempt") == incident.relaunched_attempt:
        return _record_new_attempt(incident, event, t, votes)
    return Recovery.PENDING


def find_recovering_commit(incident: Incident, event: Event, votes: Sequence[Vote]) -> float | None:
    """Returns the time of the commit among `votes` that ends an incident, judging by its time and not its attempt."""
    needs_restart = incident.cause not in (COMM_ABORT, LEFT_OUT)
    if needs_restart and event.kind is not Kind.COMMITS:
        return None  # a single commit names its attempt, and is left to `record_restart`
    delay = incident.stages.get("relaunched", math.inf if needs_restart else 0.0)
    since = incident.failed + delay
    for vote in votes:
        if incident.replica in vote.replicas and vote.commits.committed and vote.commits.began >= since:
            return vote.commits.began
    return None


def _record_relaunch(incident: Incident, event: Event, t: float) -> None:
    incident.relaunched_attempt = event.data.get("attempt")
    if not incident.restart_level and event.data.get("rung") == IN_PLACE:
        incident.restart_level = IN_PLACE
    incident.record_stage("relaunched", t)


def _record_new_attempt(incident: Incident, event: Event, t: float, votes: Sequence[Vote]) -> Recovery:
    """Records the stage that the restarted ranks have reached."""
    data = event.data
    if event.kind is Kind.PHASE and data.get("phase") in ("imported", "joined", *RESUMED):
        stage = "healed" if data["phase"] in RESUMED else str(data["phase"])
        incident.record_stage(stage, t)
        if data.get("source"):  # the last source wins: outdated state from the keeper is replaced by a peer's
            incident.source = str(data["source"])
            incident.source_step = data.get("source_step")
    elif event.kind is Kind.QUORUM:
        incident.record_stage("joined", t)
    elif votes and votes[0].commits.committed:
        return Recovery.COMMITTED
    elif event.kind is Kind.PROGRESSED:
        if not incident.source and data.get("source"):
            incident.source = str(data["source"])
        incident.record_stage("progressed", t)
        if "joined" not in incident.stages:  # without a quorum there will be no commit
            return Recovery.RUNNING
    return Recovery.PENDING
