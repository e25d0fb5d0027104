"""Tracks whether a rank's state can be trusted after a heal.

After a jump (see sync_step.py), the script may still hold the old step in a variable, and derive an EMA decay or a
learning rate from it. So the replica compares its state with its peers' in the next step. If they differ, it is healed
again, now without a jump.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Sequence

from slurm_ft.train.notices import warn
from slurm_ft.train.replicas.optimizer.rows import Row, find_differing, split_by_trust

ADVICE = (
    "update it only from values that are equal in all replicas, and read optimizer.current_step() after "
    "optimizer.step()"
)


class Trust(enum.Enum):
    """Whether this rank's state is known to equal its peers'."""

    VERIFIED = enum.auto()
    UNVERIFIED = enum.auto()
    """It has jumped or taken another replica's initial weights. The next step compares its digest."""
    STALE = enum.auto()
    """That comparison has failed, so it must be healed again."""


class HealTracker:
    """What this rank knows about its last heal. Only its methods change the attributes.

    Attributes:
        trust: Whether the state is known to equal the peers'.
        is_healed: Whether this rank has loaded a peer's state since the last quorum request.
        commits: The commits since this rank was started or healed.
    """

    def __init__(self) -> None:
        self.trust = Trust.VERIFIED
        self.is_healed = False
        self.commits = 0

    def on_quorum_request(self) -> None:
        self.is_healed = False

    def on_heal(self) -> None:
        self.is_healed = True
        self.commits = 0

    def on_commit(self) -> None:
        self.commits += 1

    def require_comparison(self) -> None:
        """Distrusts the state until `compare` has found it equal to a verified member's."""
        self.trust = Trust.UNVERIFIED

    def compare(self, own: Row, verified: Sequence[Row], unverified: Sequence[Row]) -> bool:
        """Settles this rank's trust, and returns whether all `unverified` members have a verified member's state."""
        differing = find_differing(unverified, verified)
        if own in unverified:
            self.trust = Trust.STALE if own in differing else Trust.VERIFIED
        return not differing

    def expect_another_heal(self) -> None:
        """Trusts a stale state again, because the coming heal replaces it without a jump."""
        if self.trust is Trust.STALE:
            self.trust = Trust.VERIFIED


def report_differences(rows: Sequence[Row], digests: Sequence[bytes]) -> str:
    """Warns of the parts that make a second heal necessary, and returns the reason for rejecting the step."""
    names = ", ".join(_name_differences(rows, digests))
    reason = f"a restarted replica differs from its peers in {names or 'its state'}, and is healed again"
    if names:
        warn(f"second_heal in {names}", f"{reason}; {ADVICE}")
    return reason


def _name_differences(rows: Sequence[Row], digests: Sequence[bytes]) -> list[str]:
    """Returns the parts of the state in which an unverified member differs from the oldest verified member.

    `digests` has the JSON of `ReplicatedState.digests` for each of the `rows`, or is empty after a failed exchange.
    """
    if not digests:
        return []
    by_row = {row: json.loads(text) for row, text in zip(rows, digests, strict=True)}
    verified, unverified = split_by_trust(rows)
    if not verified:
        return []
    expected = by_row[max(verified, key=lambda row: row.age)]
    names = set()
    for row in find_differing(unverified, verified):
        found = by_row[row]
        names |= {name for name in expected.keys() | found.keys() if expected.get(name) != found.get(name)}
    return sorted(names)
