"""Names and selects the replicas of a Monarch job by their roles. Other runs have no `roles`."""

from __future__ import annotations

from collections.abc import Sequence

from slurm_ft.errors import UsageError

ACTOR_FAILED = "an actor failed: "
"""Starts the message of a failure that the program has reported with `SlurmFTJob.restart`."""


def role_of(roles: Sequence[str], replica: int | None) -> str:
    """Returns the replica's role for display, which is empty if it has none."""
    return roles[replica] if replica is not None and 0 <= replica < len(roles) else ""


def with_role(name: object, role: str) -> str:
    """Returns a replica's number or name for display, as in `2 (trainers)`."""
    return f"{name} ({role})" if role else str(name)


def replicas_of(roles: Sequence[str], role: str) -> list[int]:
    """Returns the replicas that have this role. Raises UsageError if there is none."""
    if role not in roles:
        hint = f"its roles are {', '.join(dict.fromkeys(roles))}" if roles else "only a Monarch job has roles"
        raise UsageError(f"the run has no role `{role}`", hint)
    return [replica for replica, each in enumerate(roles) if each == role]
