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


FORMATTERS: Mapping[Kind, Callable[[Data], str]] = {
    Kind.JOB_JOINED: lambda data: f"{_job(data)} has joined with {_hosts(data)}",
    Kind.JOB_REFUSED: lambda data: f"{_job(data)} cannot join: {describe_refusal(data)}",
    Kind.JOB_LEAVING: lambda data: str(data.get("why") or f"{_job(data)} leaves"),
    Kind.JOB_LEFT: lambda data: f"{_job(data)} has left",
    Kind.LEAVE_PAUSED: _paused,
    Kind.REPLICA_VACATED: lambda data: f"released {_hosts(data)}; absent until it gets other nodes",
    Kind.REPLICA_PLACED: _placed,
}
