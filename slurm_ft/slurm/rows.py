"""What squeue, scontrol and sacct print: jobs, steps and rows of the accounting, as text and as JSON.

Text is asked for in the same form from every release, since --json changes its shape from one to the next. Two marks
make it safe. A bar ends each field that Slurm makes up itself (ids, states, times), where it cannot occur. Free
text comes last and ends with the unit separator (0x1f), and so does the row: a job's name may hold bars, blanks,
line breaks and bytes that are no UTF-8, and is still one field of one row.

Around the rows there may be others' words: `CLUSTER: name` headings of --clusters, and what a site's wrapper says. A
row is what has all fields in it; the rest is chatter. An answer in which there is chatter and no row is not
an answer, so `jobs` and its like give None for it, and an empty list where nothing was said at all.

The JSON has had another shape with each data_parser, from 22.05 to 26.05: a number is a number (22.05), or {"set",
"infinite", "number"}; a state is a word, or a list of a base state and its flags, or both below "current"; an exit code
is a wait status, or a pair of such numbers; a step's id is an object, or text. `number`, `state` and `exit_code` read
all of them, so the readers below name no release. What a field does not say is unknown, never zero.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

from slurm_ft.slurm import hostlist, units
from slurm_ft.slurm.states import ExitCode, StateField, parse_exit_code, parse_state, parse_states
from slurm_ft.slurm.units import NoTime
from slurm_ft.slurm.views import AccountRow, JobView, StepView

SEPARATOR = "\x1f"

JOB_FIELDS = (
    "jobid",
    "jobarrayid",
    "state",
    "reason",
    "numnodes",
    "nodelist",
    "timelimit",
    "timeleft",
    "restartcnt",
    "requeue",
    "exit_code",
)
# A colon with no width means: do not cut. The bar ends each field, the last one too.
JOB_FORMAT = ",".join(f"{field}:|" for field in JOB_FIELDS)
NAMED_FORMAT = f"{JOB_FORMAT},name:{SEPARATOR}"

STEP_FORMAT = f"%i|%N|%j{SEPARATOR}"

ACCOUNT_FIELDS = (
    "jobid",
    "state",
    "exitcode",
    "derivedexitcode",
    "nnodes",
    "nodelist",
    "start",
    "end",
    "elapsedraw",
    "maxrss",
    "cluster",
    "jobname",
)

TIME_FORMAT = {"SLURM_TIME_FORMAT": "%s"}
"""The environment for sacct: seconds since 1970, which no time zone changes. `sacct --json` fails with it where
--starttime is given."""

Row = TypeVar("Row", JobView, StepView, AccountRow)

_HEADING = re.compile(r"^CLUSTER: .*\n?", re.MULTILINE)


def jobs(out: str, named: bool = False) -> list[JobView] | None:
    """The rows of `squeue --Format=JOB_FORMAT`, or NAMED_FORMAT."""
    count = len(JOB_FIELDS)
    found = [_job(dict(zip((*JOB_FIELDS, "name"), row, strict=False))) for row in _rows(out, count, "|", named)]
    return _checked(out, [view for view in found if view is not None])


def steps(out: str) -> list[StepView] | None:
    """The rows of `squeue --steps --format=STEP_FORMAT`."""
    return _checked(out, [StepView(row[0], row[2], row[1]) for row in _rows(out, 2, "|", True)])


def gpus_by_host(out: str) -> dict[str, int]:
    """Of each host of a job, from `scontrol --details --oneliner show job`."""
    found: dict[str, int] = {}
    for nodes, gres in re.findall(r"\sNodes=(\S+) CPU_IDs=\S+ Mem=\S+ GRES=(\S*)", out):
        count = sum(int(number) for number in re.findall(r"(?:^|,)gpu:(?:[^:,(]+:)?([0-9]+)", gres))
        found |= dict.fromkeys(hostlist.expand(nodes), count)
    return found


def managed_steps(out: str) -> list[StepView]:
    """The steps of `scontrol --oneliner show step`."""
    fields = [dict(re.findall(r"(\w+)=(\S+)", line)) for line in out.splitlines() if line.startswith("StepId=")]
    return [StepView(found["StepId"], found.get("Name", ""), found.get("NodeList", "")) for found in fields]


def account(out: str) -> list[AccountRow] | None:
    """The rows of `sacct --parsable --delimiter=SEPARATOR --format=ACCOUNT_FIELDS`."""
    rows = _rows(out, len(ACCOUNT_FIELDS) - 1, SEPARATOR, True)
    found = [_account(dict(zip(ACCOUNT_FIELDS, row, strict=True))) for row in rows]
    return _checked(out, [row for row in found if row is not None])


_PAIR = re.compile(r"(?:^|(?<=\s))([A-Z][A-Za-z:/_]*)=(.*?)(?=\s[A-Z][A-Za-z:/_]*=|\s*$)", re.DOTALL)


def scontrol(out: str) -> list[JobView] | None:
    """The jobs of `scontrol --oneliner show job`: one line each, but for line breaks in a name."""
    found = []
    for text in re.split(r"^(?=JobId=[0-9])", out, flags=re.MULTILINE)[1:]:
        # The name is free text: it may look like fields, and ends where the next real one stands.
        name, found_name, rest = text.partition(" UserId=")
        head, _, name = name.partition(" JobName=")
        pairs = dict(_PAIR.findall(f"{head} UserId={rest}")) if found_name else {}
        view = _scontrol_job(pairs, name)
        if view is not None:
            found.append(view)
    return _checked(out, found)


def _scontrol_job(pairs: Mapping[str, str], name: str) -> JobView | None:
    try:
        nodes, restarts = count(pairs["NumNodes"]), int(pairs["Restarts"])
        limit, ran = units.read_time(pairs["TimeLimit"]), units.read_time(pairs["RunTime"])
        field, job = parse_state(pairs["JobState"]), pairs["JobId"].split()[0]
    except (KeyError, ValueError, IndexError):
        return None
    known = isinstance(limit, int) and isinstance(ran, int)
    array, task = pairs.get("ArrayJobId"), pairs.get("ArrayTaskId", "")
    het, offset = pairs.get("HetJobId"), pairs.get("HetJobOffset")
    array_id = f"{array}_{task if task.isdigit() else f'[{task}]'}" if array else f"{het}+{offset}" if het else job
    return JobView(
        job_id=job,
        state=field,
        reason=pairs.get("Reason", "None"),
        nodes=nodes,
        nodelist=hosts(pairs.get("NodeList", "")),
        time_limit=limit,
        time_left=max(0, limit - ran) if known and field.state.running else limit,  # type: ignore[operator]
        restarts=restarts,
        requeue=pairs.get("Requeue") == "1",
        exit_code=parse_exit_code(pairs.get("ExitCode", "")),
        array_id=array_id,
        name=name,
    )


def _checked(out: str, found: list[Row]) -> list[Row] | None:
    return found if found or not _HEADING.sub("", out).strip() else None


def _rows(out: str, count: int, mark: str, free: bool) -> Iterator[Sequence[str]]:
    """Rows of `count` fields that end with `mark` each and, if `free`, one of free text after them."""
    field = rf"[^{mark}\n]*{re.escape(mark)}"
    # Ids begin with a number: words of others do not, and need not end with a line break either.
    start = rf"(?P<fields>[0-9]{field}(?:{field}){{{count - 1}}})"
    end = rf"(?P<free>[^{SEPARATOR}]*){SEPARATOR}" if free else r"(?P<free>)$"
    for match in re.finditer(rf"^{start}{end}", out, re.MULTILINE):
        fields = match["fields"].split(mark)[:-1]
        yield [*(text.strip() for text in fields), match["free"]] if free else [text.strip() for text in fields]


def _job(row: Mapping[str, str]) -> JobView | None:
    try:
        nodes, restarts = count(row["numnodes"]), int(row["restartcnt"])
    except ValueError:
        return None
    return JobView(
        job_id=row["jobid"],
        state=parse_state(row["state"]),
        reason=row["reason"],
        nodes=nodes,
        nodelist=hosts(row["nodelist"]),
        time_limit=units.read_time(row["timelimit"]),
        time_left=units.read_time(row["timeleft"]),
        restarts=restarts,
        requeue=row["requeue"] == "1",
        exit_code=parse_exit_code(row["exit_code"]),
        array_id=row["jobarrayid"],
        name=row.get("name", ""),
    )


def _account(row: Mapping[str, str]) -> AccountRow | None:
    job, _, step = row["jobid"].partition(".")
    try:
        nodes, elapsed = count(row["nnodes"] or "0"), int(row["elapsedraw"] or 0)
    except ValueError:
        return None
    return AccountRow(
        job_id=job,
        step=step,
        name=row["jobname"],
        state=parse_state(row["state"]),
        exit_code=parse_exit_code(row["exitcode"]),
        derived=parse_exit_code(row["derivedexitcode"]),
        nodes=nodes,
        nodelist=hosts(row["nodelist"]),
        start=moment(row["start"]),
        end=moment(row["end"]),
        elapsed=elapsed,
        memory=units.read_memory(row["maxrss"]),
        cluster=row["cluster"],
    )


def count(text: str) -> int:
    """Read a number of nodes: the least of a range, and 2K for 2048, as squeue writes round numbers."""
    number = text.split("-")[0]
    return int(number[:-1]) * 1024 if number.endswith("K") else int(number)


def hosts(text: str) -> str:
    """A hostlist, or '' for what Slurm writes where there is none."""
    return "" if text in ("(null)", "None assigned", "None", "N/A") else text


def moment(text: str) -> float | None:
    """Seconds since 1970; None for Unknown, None and 0, which stand for a time that has not come."""
    return float(text) if text.isdigit() and int(text) else None


# --- as JSON -------------------------------------------------------------------------------------------------------


Json = Any


def document(out: str) -> Mapping[str, Json] | None:
    """The object with "jobs" in an answer, whatever stands around it; None where there is none."""
    # Names are passed through as they are, so a control character may stand in a string.
    decoder = json.JSONDecoder(strict=False)
    start = out.find("{")
    while start >= 0:
        try:
            found, end = decoder.raw_decode(out, start)
        except ValueError:
            found, end = None, start + 1
        if isinstance(found, dict) and isinstance(found.get("jobs"), list):
            return found
        start = out.find("{", end)
    return None


def number(value: Json) -> int | NoTime:
    """A number in any spelling; UNLIMITED for an infinite one, UNKNOWN for one that is not set."""
    if isinstance(value, Mapping):
        if value.get("infinite"):
            return NoTime.UNLIMITED
        value = value.get("number") if value.get("set") else None
    if isinstance(value, bool) or value is None:
        return NoTime.UNKNOWN
    if isinstance(value, int | float):
        return int(value)
    return int(value) if isinstance(value, str) and value.strip().isdigit() else NoTime.UNKNOWN


def whole(value: Json, default: int = 0) -> int:
    """A count: `default` where it is not known."""
    found = number(value)
    return default if isinstance(found, NoTime) else found


def state(value: Json) -> StateField:
    """A state: a word, a list of words, or an object with one of them below "current"."""
    if isinstance(value, Mapping):
        value = value.get("current")
    if isinstance(value, list):
        return parse_states([str(word) for word in value])
    return parse_state(str(value or ""))


def exit_code(value: Json) -> ExitCode | None:
    """An exit code: a wait status, "code:signal", or an object with return_code and signal."""
    if isinstance(value, Mapping) and "return_code" in value:
        signal = value.get("signal")
        killed = whole(signal.get("id", signal.get("signal_id", signal)) if isinstance(signal, Mapping) else signal)
        known = killed or not isinstance(number(value["return_code"]), NoTime)
        return ExitCode(whole(value["return_code"]), killed) if known else None
    found = number(value)
    return parse_exit_code(str(value or "") if isinstance(found, NoTime) else str(found))


def jobs_in_json(out: str, now: float) -> list[JobView] | None:
    """The jobs of `squeue --json` and `scontrol show job --json`; None for what is no such document."""
    found = document(out)
    return None if found is None else [_json_job(row, now) for row in found["jobs"] if isinstance(row, Mapping)]


def _json_job(row: Mapping[str, Json], now: float) -> JobView:
    minutes = number(row.get("time_limit"))
    if minutes is NoTime.UNKNOWN:
        minutes = NoTime.UNLIMITED  # so 22.05 writes it, as null
    limit = minutes if isinstance(minutes, NoTime) else minutes * 60
    field = state(row.get("job_state"))
    left = limit
    if field.state.running and not isinstance(limit, NoTime):
        left = max(0, whole(row.get("end_time")) - int(now))
    return JobView(
        job_id=str(whole(row.get("job_id"))),
        state=field,
        reason=str(row.get("state_reason") or "None"),
        nodes=whole(row.get("node_count")),
        nodelist=hosts(str(row.get("nodes") or "")),
        time_limit=limit,
        time_left=left,
        restarts=whole(row.get("restart_cnt")),
        requeue=bool(row.get("requeue")),
        exit_code=exit_code(row.get("exit_code")),
        array_id=_array_id(row),
        name=str(row.get("name") or ""),
    )


def _array_id(row: Mapping[str, Json]) -> str:
    job = str(whole(row.get("job_id")))
    if array := whole(row.get("array_job_id")):
        task = number(row.get("array_task_id"))
        tasks = row.get("array_task_string")
        return f"{array}_[{tasks}]" if isinstance(task, NoTime) and tasks else f"{array}_{whole(task)}"
    if het := whole(row.get("het_job_id")):
        return f"{het}+{whole(row.get('het_job_offset'))}"
    return job


def account_in_json(out: str) -> list[AccountRow] | None:
    """The jobs and steps of `sacct --json`, each job before its steps; None for what is no such document."""
    found = document(out)
    if found is None:
        return None
    return [row for job in found["jobs"] if isinstance(job, Mapping) for row in _json_account(job)]


def _json_account(job: Mapping[str, Json]) -> Iterator[AccountRow]:
    name = _array_id(_as_queued(job))
    cluster = str(job.get("cluster") or "")
    field = state(job.get("state"))
    yield AccountRow(
        job_id=name,
        step="",
        name=str(job.get("name") or ""),
        state=field,
        exit_code=exit_code(job.get("exit_code")),
        derived=exit_code(job.get("derived_exit_code")),
        nodes=whole(job.get("allocation_nodes")),
        nodelist=hosts(str(job.get("nodes") or "")),
        cluster=cluster,
        **_times(job),
    )
    for row in job.get("steps") or ():
        about, nodes = row.get("step") or {}, row.get("nodes") or {}
        yield AccountRow(
            job_id=name,
            step=_step(about.get("id"), str(about.get("name") or "")),
            name=str(about.get("name") or ""),
            state=state(row.get("state")),
            exit_code=exit_code(row.get("exit_code")),
            derived=None,
            nodes=whole(nodes.get("count")),
            nodelist=hosts(str(nodes.get("range") or "")),
            memory=_memory(row),
            cluster=cluster,
            **_times(row),
        )


_NAMED_STEPS = {"-5": "batch", "-4": "extern", "-6": "interactive"}


def _step(value: Json, name: str) -> str:
    """`1.2` and {"step_id": 2} and 2 are step 2; the batch step is a word, or a number close to 2 to the 32."""
    if isinstance(value, Mapping):
        value = value.get("step_id", "")
    step = str(value if value is not None else "").rpartition(".")[2]
    if step.isdigit() and int(step) > 2**31:
        step = str(int(step) - 2**32)
    return _NAMED_STEPS.get(step, step)


def _memory(step: Mapping[str, Json]) -> int | None:
    """The most resident memory of a task, which is in bytes below "requested": that means measured here."""
    most = ((step.get("tres") or {}).get("requested") or {}).get("max") or ()
    found = next((number(item.get("count")) for item in most if item.get("type") == "mem"), NoTime.UNKNOWN)
    return None if isinstance(found, NoTime) else math.ceil(found / 1024**2)


def _as_queued(job: Mapping[str, Json]) -> Mapping[str, Json]:
    """sacct's ids under the names that squeue has for them."""
    array, het = job.get("array") or {}, job.get("het") or {}
    return {
        "job_id": job.get("job_id"),
        "array_job_id": array.get("job_id"),
        "array_task_id": array.get("task_id"),
        "array_task_string": array.get("task"),
        "het_job_id": het.get("job_id"),
        "het_job_offset": het.get("job_offset"),
    }


def _times(row: Mapping[str, Json]) -> Mapping[str, Any]:
    times = row.get("time") or {}
    start, end = whole(times.get("start")), whole(times.get("end"))
    return {"start": float(start) or None, "end": float(end) or None, "elapsed": whole(times.get("elapsed"))}
