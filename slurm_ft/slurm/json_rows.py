"""Parses the --json output of squeue, scontrol and sacct.

The schema changes with each data_parser version from 22.05 to 26.11. A number is plain (22.05) or {"set", "infinite",
"number"}. A state is a string or a list of base state and flags, possibly under "current". An exit code is a wait
status or a pair of numbers. A step ID is an object or a string. `number`, `state` and `exit_code` accept all encodings,
so nothing here checks the release. Missing values are unknown, not zero.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from typing import Any

from slurm_ft.slurm.rows import hosts
from slurm_ft.slurm.states import ExitCode, StateField, parse_exit_code, parse_state, parse_states
from slurm_ft.slurm.units import NoTime
from slurm_ft.slurm.views import AccountRow, JobView

Json = Any


def document(out: str) -> Mapping[str, Json] | None:
    """Returns the JSON object with a "jobs" list, ignoring text around it, or None."""
    # Slurm does not escape job names, so strings may contain control characters.
    decoder = json.JSONDecoder(strict=False)
    start = out.find("{")
    while start >= 0:
        try:
            parsed, end = decoder.raw_decode(out, start)
        except ValueError:
            parsed = None
            end = start + 1
        if isinstance(parsed, dict) and isinstance(parsed.get("jobs"), list):
            return parsed
        start = out.find("{", end)
    return None


def number(value: Json) -> int | NoTime:
    """Parses a number in any of Slurm's encodings. Returns UNLIMITED if infinite and UNKNOWN if unset."""
    if isinstance(value, Mapping):
        if value.get("infinite"):
            return NoTime.UNLIMITED
        value = value.get("number") if value.get("set") else None
    if isinstance(value, bool) or value is None:
        return NoTime.UNKNOWN
    if isinstance(value, int | float):
        return int(value)
    return int(value) if isinstance(value, str) and value.strip().isdigit() else NoTime.UNKNOWN


def integer(value: Json) -> int:
    """Parses an integer. Returns 0 if it is unset or infinite."""
    parsed = number(value)
    return 0 if isinstance(parsed, NoTime) else parsed


def state(value: Json) -> StateField:
    """Parses a state: a string, a list of strings, or an object with either under "current"."""
    if isinstance(value, Mapping):
        value = value.get("current")
    if isinstance(value, list):
        return parse_states([str(word) for word in value])
    return parse_state(_text(value))


def exit_code(value: Json) -> ExitCode | None:
    """Parses an exit code: a wait status, "code:signal", or an object with return_code and signal."""
    if isinstance(value, Mapping) and "return_code" in value:
        signal = _signal(value.get("signal"))
        has_code = not isinstance(number(value["return_code"]), NoTime)
        if not signal and not has_code:
            return None
        return ExitCode(integer(value["return_code"]), signal)
    parsed = number(value)
    if isinstance(parsed, NoTime):
        return parse_exit_code(_text(value))
    return parse_exit_code(str(parsed))


def _signal(value: Json) -> int:
    """Parses a signal's number, which may be under "id" or "signal_id". Returns 0 if there is none."""
    if isinstance(value, Mapping):
        value = value.get("id", value.get("signal_id", value))
    return integer(value)


def _text(value: Json) -> str:
    """Parses a string, for which null means empty."""
    return str(value or "")


def _object(parent: Mapping[str, Json], key: str) -> Json:
    """Returns a nested object, which is empty if it is missing or null."""
    return parent.get(key) or {}


def jobs_in_json(out: str, now: float) -> list[JobView] | None:
    """Parses `squeue --json` or `scontrol show job --json`. Returns None for other text."""
    parsed = document(out)
    if parsed is None:
        return None
    return [_json_job(row, now) for row in parsed["jobs"] if isinstance(row, Mapping)]


def _json_job(row: Mapping[str, Json], now: float) -> JobView:
    minutes = number(row.get("time_limit"))
    if minutes is NoTime.UNKNOWN:
        minutes = NoTime.UNLIMITED  # 22.05 encodes "unlimited" as null
    limit = minutes if isinstance(minutes, NoTime) else minutes * 60
    field = state(row.get("job_state"))
    left = limit
    if field.state.running and not isinstance(limit, NoTime):
        left = max(0, integer(row.get("end_time")) - int(now))
    return JobView(
        job_id=str(integer(row.get("job_id"))),
        state=field,
        reason=str(row.get("state_reason") or "None"),
        nodes=integer(row.get("node_count")),
        nodelist=hosts(_text(row.get("nodes"))),
        time_limit=limit,
        time_left=left,
        restarts=integer(row.get("restart_cnt")),
        requeue=bool(row.get("requeue")),
        exit_code=exit_code(row.get("exit_code")),
        array_id=_array_id(row),
        name=_text(row.get("name")),
    )


def _array_id(row: Mapping[str, Json]) -> str:
    job = str(integer(row.get("job_id")))
    if array := integer(row.get("array_job_id")):
        task = number(row.get("array_task_id"))
        tasks = row.get("array_task_string")
        return f"{array}_[{tasks}]" if isinstance(task, NoTime) and tasks else f"{array}_{integer(task)}"
    if het := integer(row.get("het_job_id")):
        return f"{het}+{integer(row.get('het_job_offset'))}"
    return job


def account_in_json(out: str) -> list[AccountRow] | None:
    """Parses `sacct --json`, listing each job before its job steps. Returns None for other text."""
    parsed = document(out)
    if parsed is None:
        return None
    return [row for job in parsed["jobs"] if isinstance(job, Mapping) for row in _json_account(job)]


def _json_account(job: Mapping[str, Json]) -> Iterator[AccountRow]:
    name = _array_id(_squeue_ids(job))
    cluster = _text(job.get("cluster"))
    field = state(job.get("state"))
    yield AccountRow(
        job_id=name,
        step="",
        name=_text(job.get("name")),
        state=field,
        exit_code=exit_code(job.get("exit_code")),
        derived=exit_code(job.get("derived_exit_code")),
        nodes=integer(job.get("allocation_nodes")),
        nodelist=hosts(_text(job.get("nodes"))),
        cluster=cluster,
        **_times(job),
    )
    for row in job.get("steps") or ():
        step = _object(row, "step")
        nodes = _object(row, "nodes")
        yield AccountRow(
            job_id=name,
            step=_step(step.get("id")),
            name=_text(step.get("name")),
            state=state(row.get("state")),
            exit_code=exit_code(row.get("exit_code")),
            derived=None,
            nodes=integer(nodes.get("count")),
            nodelist=hosts(_text(nodes.get("range"))),
            memory=_memory(row),
            cluster=cluster,
            **_times(row),
        )


_NAMED_STEPS = {"-5": "batch", "-4": "extern", "-6": "interactive"}


def _step(value: Json) -> str:
    """Normalizes a step ID: `1.2`, {"step_id": 2} and 2 all become "2". IDs near 2**32 become names like "batch"."""
    if isinstance(value, Mapping):
        value = value.get("step_id", "")
    step = str(value if value is not None else "").rpartition(".")[2]
    if step.isdigit() and int(step) > 2**31:
        step = str(int(step) - 2**32)
    return _NAMED_STEPS.get(step, step)


def _memory(step: Mapping[str, Json]) -> int | None:
    """Returns a job step's MaxRSS in MiB. Despite its name, "requested" holds the measured usage in bytes."""
    usage = _object(_object(step, "tres"), "requested")
    for maximum in usage.get("max") or ():
        if maximum.get("type") == "mem":
            size = number(maximum.get("count"))
            return None if isinstance(size, NoTime) else math.ceil(size / 1024**2)
    return None


def _squeue_ids(job: Mapping[str, Json]) -> Mapping[str, Json]:
    """Returns sacct's job IDs under squeue's key names."""
    array = _object(job, "array")
    het = _object(job, "het")
    return {
        "job_id": job.get("job_id"),
        "array_job_id": array.get("job_id"),
        "array_task_id": array.get("task_id"),
        "array_task_string": array.get("task"),
        "het_job_id": het.get("job_id"),
        "het_job_offset": het.get("job_offset"),
    }


def _times(row: Mapping[str, Json]) -> Mapping[str, Any]:
    times = _object(row, "time")
    start = integer(times.get("start"))
    end = integer(times.get("end"))
    return {"start": float(start) or None, "end": float(end) or None, "elapsed": integer(times.get("elapsed"))}
