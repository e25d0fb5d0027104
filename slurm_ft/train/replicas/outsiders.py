"""Finds the live replicas outside a quorum. They may hold a newer state, so the quorum must not commit without them."""

from __future__ import annotations

import math
import time

from slurm_ft.train.replicas import lighthouse, survivors

DISCOVERY_TIMEOUT = 3.0
"""Seconds within which a restarted Lighthouse receives a heartbeat from every live replica."""
POLL_INTERVAL = 0.1


def find_all(members: frozenset[str]) -> list[str]:
    """Returns the IDs of all live replicas outside the quorum of `members`.

    A restarted Lighthouse is polled until it has heartbeats from this quorum. By then it has those of the other
    replicas too.
    """
    deadline = time.monotonic() + DISCOVERY_TIMEOUT
    while True:
        alive = lighthouse.current_status().alive
        if members <= alive or time.monotonic() > deadline:
            return sorted(alive - members)
        time.sleep(POLL_INTERVAL)


def find_required(required: frozenset[str], members: frozenset[str], is_fenced: bool) -> list[str]:
    """Returns the IDs among `required` that are alive, but not in the quorum of `members`.

    If the Lighthouse does not respond, a replica counts as alive unless the agent has reported it lost.
    """
    missing = sorted(required - members)
    if is_fenced:
        # A lost member may return just after the quorum has formed, and a refusal would waste a try. As after any
        # later return, fencing.py gives the step one result.
        missing = survivors.not_lost(missing)
    if not missing:
        return []
    now = time.monotonic()
    status = lighthouse.fetch_status(lighthouse.configured_url())
    if status is None:
        return survivors.not_lost(missing)
    return [name for name in missing if _is_alive(name, status, now)]


def _is_alive(name: str, status: lighthouse.LighthouseStatus, now: float) -> bool:
    """Returns whether a replica has a recent heartbeat.

    A restarted replica reuses its ID, so only a heartbeat after its reported loss shows that it is alive.
    """
    since_heartbeat = status.heartbeats.get(name, math.inf)
    since_loss = now - survivors.lost.get(name, -math.inf)
    return since_heartbeat < min(lighthouse.MAX_HEARTBEAT_AGE, since_loss)
