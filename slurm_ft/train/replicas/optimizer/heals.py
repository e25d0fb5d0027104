"""Compares the states of a quorum's members, and tracks whether this rank's can be trusted after a heal.

After a jump (see sync_step.py), the script may still hold the old step in a variable, and derive an EMA decay or a
learning rate from it. So the replica compares its state with its peers' in the next step. If they differ, it is healed
again, now without a jump.
"""

from __future__ import annotations

import enum
import json
import math
from collections.abc import Sequence
from typing import NamedTuple

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.runtime import refusal

RATE_HINT = (
    "compute it from `optimizer.current_step()`, and not from a counter of your own, or register the scheduler with "
    '`optimizer.extra["schedule"] = scheduler` unless it is from torch. A scheduler\'s metric must be equal in all '
    "replicas"
)
ADVICE = (
    "update it only from values that are equal in all replicas, and read optimizer.current_step() after "
    "optimizer.step()"
)
NOT_UP_TO_DATE = 0
"""The age of a member that has jumped or is being healed. It neither compares its state nor writes a checkpoint."""


class Row(NamedTuple):
    """What a member reports on its state in a tally. The row of a member that is being healed is all zeros."""

    age: float  # 1 + its commits since it was started or healed, or NOT_UP_TO_DATE
    unverified: float
    learning_rate: float
    failed_writes: float
    digests: bytes = b""  # the JSON of `ReplicatedState.digests`, in the steps that compare them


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
        differing = _find_differing(unverified, verified)
        if own in unverified:
            self.trust = Trust.STALE if own in differing else Trust.VERIFIED
        return not differing

    def expect_another_heal(self) -> None:
        """Trusts a stale state again, because the coming heal replaces it without a jump."""
        if self.trust is Trust.STALE:
            self.trust = Trust.VERIFIED


def split_by_trust(rows: Sequence[Row]) -> tuple[list[Row], list[Row]]:
    """Returns the rows of the verified members, and those of the unverified. Members without an age are in neither."""
    verified = []
    unverified = []
    for row in rows:
        if row.age == NOT_UP_TO_DATE:
            continue
        if row.unverified:
            unverified.append(row)
        else:
            verified.append(row)
    return verified, unverified


def _find_differing(unverified: Sequence[Row], verified: Sequence[Row]) -> list[Row]:
    """Returns the `unverified` rows whose state no verified member has. Without verified members, none differs."""
    if not unverified or not verified:
        return []
    states = {(row.digests, row.learning_rate) for row in verified}
    return [row for row in unverified if (row.digests, row.learning_rate) not in states]


def check_learning_rate(own: Row, verified: Sequence[Row], step: int | None) -> None:
    """Ends the run, and raises UsageError, if the rate in `own` differs from that of the oldest verified member.

    Otherwise only this replica would fail, and its peers would finish without its share of the data.
    """
    oldest = max(verified, key=lambda row: row.age)
    if math.isclose(own.learning_rate, oldest.learning_rate):
        return
    rates = f"{own.learning_rate:g} in one replica and {oldest.learning_rate:g} in another"
    cause = f"the learning rate at step {step} is {rates}"
    refusal.end_run(cause, RATE_HINT)
    raise UsageError(cause, RATE_HINT)


def report_differences(verified: Sequence[Row], unverified: Sequence[Row]) -> str:
    """Warns of the parts that make a second heal necessary, and returns the reason for rejecting the step."""
    expected = json.loads(max(verified, key=lambda row: row.age).digests or b"{}")
    parts = set()
    for row in _find_differing(unverified, verified):
        found = json.loads(row.digests or b"{}")
        parts |= {name for name in expected.keys() | found.keys() if expected.get(name) != found.get(name)}
    names = ", ".join(sorted(parts))
    reason = f"a restarted replica differs from its peers in {names or 'its state'}, and is healed again"
    if names:
        warn(f"second_heal in {names}", f"{reason}; {ADVICE}")
    return reason
