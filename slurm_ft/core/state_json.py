"""Builds the content of `state.json`, for readers that do not want to replay the event log."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.core import divergence, nonfinite, progress_text, rollbacks
from slurm_ft.core.job_state import JoinedJob
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import Replica, RunState

SCHEMA = 1
FACTS = ("session", "name", "job_id", "cluster", "head_host", "started", "min_replicas")


def state_json(
    now: float, state: RunState, facts: Mapping[str, Any], training: RunProgress, reasons: Mapping[int, str]
) -> dict[str, Any]:
    """Returns the content of `state.json`. Times are Unix times."""
    return {
        "schema": SCHEMA,
        "t": now,
        **{name: facts.get(name) for name in FACTS},
        "spares": list(state.spares),
        "joined_jobs": [_job(job) for job in state.joined_jobs],
        "lost_hosts": {host: {"t": lost.t, "why": lost.why} for host, lost in state.lost.items()},
        "unfit": dict(state.unhealthy),
        "ended": state.ended,
        "stop": state.stop,
        "notes": [*divergence.notes(state), *rollbacks.notes(state), *nonfinite.notes(state, now)],
        "warnings": list(training.warnings.values()),
        "stalls": list(progress_text.stall_notes(training, state, now)),
        "replicas": [
            _row(replica, training, progress_text.reason(training, state, replica, reasons.get(replica.id, "")))
            for replica in state.replicas
        ],
    }


def _job(job: JoinedJob) -> dict[str, Any]:
    return {
        "job_id": job.slurm_id,
        "hosts": list(job.hosts),
        "since": job.since,
        "ends": job.ends,
        "leaving": job.departure.why if job.departure else None,
    }


def _row(replica: Replica, training: RunProgress, reason: str) -> dict[str, Any]:
    progress = training.of(replica.id)
    return {
        "id": replica.id,
        "state": str(replica.state),
        "hosts": list(replica.hosts),
        "step": progress.counted_step or progress.step,
        "attempt": replica.attempt,
        "restarts": len(replica.restarts),
        "committed": len(progress.committed),
        "loss": progress.loss,
        "loss_step": progress.loss_step,
        "tokens": progress.tokens,
        "phase": replica.phases.get(0),
        "since": replica.since,
        "quorum_id": progress.quorum_id,
        "reason": reason,
    }
