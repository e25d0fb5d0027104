"""What each member of a quorum reports along with its gradients, and how the members compare their states by it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from slurm_ft.errors import UsageError
from slurm_ft.train.runtime import refusal

RATE_HINT = (
    "compute it from `optimizer.current_step()`, and not from a counter of your own, or register the scheduler with "
    '`optimizer.extra["schedule"] = scheduler` unless it is from torch. A scheduler\'s metric must be equal in all '
    "replicas"
)
NOT_UP_TO_DATE = 0
"""The age of a member that has jumped or is being healed. It neither compares its state nor writes a checkpoint."""


class Row(NamedTuple):
    """What a member reports in a sync step. The row of a member that is being healed is all zeros."""

    nonfinite: float = 0
    edited: float = 0  # its gradients changed after their reduction had started
    batches: float = 0  # how many gradients it has summed
    age: float = 0  # 1 + its commits since it was started or healed, or NOT_UP_TO_DATE
    unverified: float = 0
    digest: float = 0
    learning_rate: float = 0
    attachment: float = 0  # in bytes
    metrics: float = 0  # in bytes
    failed_writes: float = 0
    digests: float = 0  # in bytes, of the parts that `digest` sums up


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


def find_differing(unverified: Sequence[Row], verified: Sequence[Row]) -> list[Row]:
    """Returns the `unverified` rows whose state no verified member has. Without verified members, none differs."""
    if not unverified or not verified:
        return []
    states = {(row.digest, row.learning_rate) for row in verified}
    return [row for row in unverified if (row.digest, row.learning_rate) not in states]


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
