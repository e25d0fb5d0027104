"""Builds the content of `state.json`, for readers that do not want to replay the event log."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.core import divergence
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import Replica, RunState

SCHEMA = 1
FACTS = ("session", "name", "job_id", "cluster", "head_host", "started", "min_replicas")


def snapshot(
    now: float, state: RunState, facts: Mapping[str, Any], training: RunProgress, reasons: Mapping[int, str]
) -> dict[str, Any]:
    """The object that is written; times are seconds since the epoch."""
    return {
        "schema": SCHEMA,
        "t": now,
        **{name: facts.get(name) for name in FACTS},
        "spares": list(state.spares),
        "lost_hosts": {host: {"t": about.t, "why": about.why} for host, about in state.lost.items()},
        "unfit": dict(state.unhealthy),
        "ended": state.ended,
        "stop": state.stop,
        "notes": list(divergence.notes(state)),
        "stalls": list(training.stall_notes(state, now)),
        "replicas": [_row(r, training, training.reason(state, r, reasons.get(r.id, ""))) for r in state.replicas],
    }


def _row(replica: Replica, training: RunProgress, reason: str) -> dict[str, Any]:
    known = training.of(replica.id)
    return {
        "id": replica.id,
        "state": str(replica.state),
        "hosts": list(replica.hosts),
        "step": known.step,
        "attempt": replica.attempt,
        "restarts": len(replica.restarts),
        "committed": len(known.committed),
        "loss": known.loss,
        "tokens": known.tokens,
        "phase": replica.phases.get(0),
        "since": replica.since,
        "quorum_id": known.quorum_id,
        "reason": reason,
    }
