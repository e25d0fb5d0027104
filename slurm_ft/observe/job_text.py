"""Describes the events of joined jobs (core/job_state.py), for the live output."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from slurm_ft.core.events import Kind
from slurm_ft.observe import text

Data = Mapping[str, Any]


def _job(data: Data) -> str:
    return f"job {data.get('task') or data.get('job_id', '?')}"


def _hosts(data: Data) -> str:
    hosts = data.get("hosts")
    return text.hostlist(hosts) if isinstance(hosts, list) else "?"


def describe_refusal(data: Data) -> str:
    why = str(data.get("why", "?"))
    return f"{why}; {data['hint']}" if data.get("hint") else why


def _paused(data: Data) -> str:
    if data.get("step") is None:
        return "training on until it can leave with its job"
    return f"paused after sync step {data['step']}, to leave with its job"


def _placed(data: Data) -> str:
    start = f"starting on {_hosts(data)}"
    return f"{start} in {_job(data)}" if data.get("job_id") else start


def _submitted(data: Data) -> str:
    nodes = text.plural(int(data.get("nodes", 0)), "node")
    return f"submitted {_job(data)} with {nodes}, for the absent replicas"


def _withdrawn(data: Data) -> str:
    if data.get("cancelled"):
        return f"cancelled the submitted {_job(data)}: {data.get('why', '?')}"
    return f"the submitted {_job(data)} has ended"


def _limit(data: Data) -> str:
    if not data.get("reached"):
        return f"{_job(data)} trains well, so --replenish may submit jobs again"
    return (
        f"warning: --replenish submits no further job after {data.get('tries', '?')} tries without lasting success: "
        f"see their logs in {data.get('logs', '?')}, and add a job with `slurm-ft join`"
    )


FORMATTERS: Mapping[Kind, Callable[[Data], str]] = {
    Kind.JOB_JOINED: lambda data: f"{_job(data)} has joined with {_hosts(data)}",
    Kind.JOB_REFUSED: lambda data: f"{_job(data)} cannot join: {describe_refusal(data)}",
    Kind.JOB_LEAVING: lambda data: str(data.get("why") or f"{_job(data)} leaves"),
    Kind.JOB_LEFT: lambda data: f"{_job(data)} has left",
    Kind.JOB_SUBMITTED: _submitted,
    Kind.JOB_WITHDRAWN: _withdrawn,
    Kind.SUBMISSION_FAILED: lambda data: f"warning: --replenish could not submit a job: {data.get('why', '?')}",
    Kind.SUBMISSION_LIMIT: _limit,
    Kind.LEAVE_PAUSED: _paused,
    Kind.REPLICA_VACATED: lambda data: f"released {_hosts(data)}; absent until it gets other nodes",
    Kind.REPLICA_PLACED: _placed,
}
