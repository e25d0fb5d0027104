"""Asks the Lighthouse which replicas are alive."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field

from slurm_ft.train.patches.torchft_internals import parse_status_page
from slurm_ft.train.replicas import fencing

MAX_HEARTBEAT_AGE = 0.8
"""Seconds for which a replica counts as alive. Heartbeats come every 0.1 s, and a restart takes about 1 s."""


@dataclass(frozen=True)
class LighthouseStatus:
    """The Lighthouse's view of the replicas. Replica IDs have the form `replica_N:uuid`."""

    members: Mapping[str, int] = field(default_factory=dict)
    """The sync step of each member of the last quorum, by ID."""
    heartbeats: Mapping[str, float] = field(default_factory=dict)
    """Seconds since the last heartbeat, for every ID that the Lighthouse has seen."""

    @property
    def training(self) -> set[str]:
        """The members of the last quorum that have a recent heartbeat."""
        return self.seen_within(MAX_HEARTBEAT_AGE)

    def seen_within(self, seconds: float) -> set[str]:
        """Returns the members of the last quorum whose heartbeat is less than `seconds` old."""
        return {name for name in self.members if self.heartbeats.get(name, seconds) < seconds}

    def has_passed(self, member: str, step: int) -> bool:
        """Returns whether other replicas have trained on without `member`, whose state has `step` sync steps."""
        if member in self.members:
            return False
        return any(their_step >= step for their_step in self.members.values())

    @property
    def alive(self) -> set[str]:
        """The IDs of all replicas with a recent heartbeat."""
        return {name for name, age in self.heartbeats.items() if age < MAX_HEARTBEAT_AGE}

    @property
    def replicas(self) -> set[str]:
        """The names (`replica_N`) of all replicas with a recent heartbeat."""
        return {name.split(":")[0] for name in self.alive}


def parse_status(page: str) -> LighthouseStatus:
    """Parses the response to `GET /status`."""
    versions, heartbeats = parse_status_page(page)
    steps = {name: fencing.step_of(version) for name, version in versions.items()}
    return LighthouseStatus(steps, heartbeats)


def fetch_status(url: str, timeout: float = 2.0) -> LighthouseStatus | None:
    """Returns the status of the Lighthouse at `url`, or None if it does not respond within `timeout` seconds."""
    import urllib.request  # slow, and the head imports this module without ever calling this

    # Bypass any HTTP proxy: the Lighthouse is inside the cluster.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"{url.rstrip('/')}/status", timeout=timeout) as response:
            return parse_status(response.read().decode(errors="replace"))
    except (OSError, ValueError):
        return None


def current_status() -> LighthouseStatus:
    """Returns the status of this rank's Lighthouse. It has no replicas if the Lighthouse does not respond."""
    status = fetch_status(configured_url())
    return LighthouseStatus() if status is None else status


def configured_url(environ: Mapping[str, str] = os.environ) -> str:
    """Returns TORCHFT_LIGHTHOUSE, or "" if it is unset."""
    return environ.get("TORCHFT_LIGHTHOUSE", "")
