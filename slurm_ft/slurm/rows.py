"""Parses the text output of squeue, sinfo, scontrol and sacct.

Text is preferred because its format is the same in every release, unlike --json. A `|` ends each field that Slurm
generates (IDs, states, times). Free text comes last and ends with the unit separator (0x1f), so a job name may contain
`|`, spaces, newlines and invalid UTF-8.

Lines that are not complete rows are skipped, such as `CLUSTER: name` headings and banners of site wrappers. The parsers
return [] for empty output, and None for output that has banners but no rows.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TypeVar

from slurm_ft.slurm import hostlist, units
from slurm_ft.slurm.states import parse_exit_code, parse_state
from slurm_ft.slurm.views import AccountRow, Drains, JobView, QueuedJob, StepView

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
# A colon without a width disables truncation. `|` ends every field, including the last.
JOB_FORMAT = ",".join(f"{field}:|" for field in JOB_FIELDS)
NAMED_FORMAT = f"{JOB_FORMAT},name:{SEPARATOR}"

QUEUE_FORMAT = "jobid:|,jobarrayid:|,state:|,restartcnt:|,starttime:|,reason:|"

PREEMPTION_FORMAT = "state:|,preempttime:|,endtime:|"

STEP_FORMAT = f"%i|%N|%j{SEPARATOR}"

DRAIN_FORMAT = "nodelist:|,statecomplete:|,reason:"
"""Only StateComplete has all flags. StateLong has room for one, so `mixed-` (planned) hides `mixed?` (degraded)."""

HARDWARE_FORMAT = "nodelist:|,statelong:|,statecomplete:|,cpus:|,memory:|,gres:|"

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

FREE_TEXT_FIELDS = frozenset(
    {"Command", "SubmitLine", "WorkDir", "StdErr", "StdIn", "StdOut", "Comment", "AdminComment", "Extra"}
)

TIME_FORMAT = {"SLURM_TIME_FORMAT": "%s"}
"""Makes sacct print Unix timestamps, which do not depend on the time zone. Breaks `sacct --json --starttime`."""

Row = TypeVar("Row", JobView, StepView, AccountRow)

_HEADING = re.compile(r"^CLUSTER: .*\n?", re.MULTILINE)
_NODE_DETAILS = re.compile(r"\sNodes=(\S+) CPU_IDs=\S+ Mem=\S+ GRES=(\S*)")
_INDEXES = r"[0-9]+(?:[-,][0-9]+)*"
_DRAINED_GPUS = re.compile(
    rf"^NodeName=(\S+) TresName=gres/gpu(?::\S+)? Index=({_INDEXES})(?: Uuid=\S+)?(?: Reason=(.*))?$", re.MULTILINE
)


def jobs(out: str, named: bool = False) -> list[JobView] | None:
    """Parses `squeue --Format=JOB_FORMAT`, or NAMED_FORMAT."""
    rows = _rows(out, len(JOB_FIELDS), "|", free=named)
    parsed = [_job(dict(zip((*JOB_FIELDS, "name"), row, strict=False))) for row in rows]
    return _none_if_unparsable(out, [view for view in parsed if view is not None])


def queue(out: str) -> dict[str, QueuedJob]:
    """Parses `squeue --Format=QUEUE_FORMAT`. An array task is listed under both of its IDs."""
    found: dict[str, QueuedJob] = {}
    for *names, word, requeues, start, reason in _rows(out, 6, "|", free=False):
        state = parse_state(word)
        expected_start = float(start) if start.isdecimal() and state.state.pending else None
        if requeues.isdecimal():
            found |= {name: QueuedJob(name, state, reason, int(requeues), expected_start) for name in names}
    return found


def steps(out: str) -> list[StepView] | None:
    """Parses `squeue --steps --format=STEP_FORMAT`."""
    parsed = [StepView(step_id, name, nodelist) for step_id, nodelist, name in _rows(out, 2, "|", free=True)]
    return _none_if_unparsable(out, parsed)


def gpus_by_host(out: str) -> dict[str, int]:
    """Returns the GPU count per node from `scontrol --details --oneliner show job`."""
    gpus: dict[str, int] = {}
    for nodes, gres in _NODE_DETAILS.findall(out):
        count = sum(int(number) for number in re.findall(r"(?:^|,)gpu:(?:[^:,(]+:)?([0-9]+)", gres))
        gpus |= dict.fromkeys(hostlist.expand(nodes), count)
    return gpus


def gpu_indexes_by_host(out: str) -> dict[str, set[int]]:
    """Returns Slurm's indexes of the job's GPUs per node, from `scontrol --details --oneliner show job`."""
    gpus: dict[str, set[int]] = {}
    for nodes, gres in _NODE_DETAILS.findall(out):
        ranges_by_type = re.findall(rf"(?:^|,)gpu:[^,(]+\(IDX:({_INDEXES})\)", gres)
        indexes = {index for ranges in ranges_by_type for index in _indexes(ranges)}
        gpus |= dict.fromkeys(hostlist.expand(nodes), indexes)
    return gpus


def drains(out: str) -> Drains | None:
    """Parses `sinfo --Node --Format=DRAIN_FORMAT`. Returns None if it lists no node."""
    listed = re.findall(r"^([^|\s]+)\|([^|\n]+)\|(.*)$", out, re.MULTILINE)
    if not listed:
        return None
    whole = {}
    degraded = set()
    for host, state, why in listed:
        flags = state.lower().split("+")
        if "drain" in flags or "fail" in flags:
            whole[host] = why.strip()
        elif "degraded" in flags:
            degraded.add(host)
    return Drains(whole, frozenset(degraded))


def drained_gpus(out: str) -> list[tuple[str, int, str]]:
    """Returns the node, the index and the administrator's reason of each GPU in `scontrol show drainedtres`."""
    gpus = []
    for host, ranges, quoted in _DRAINED_GPUS.findall(out):
        why = quoted.removeprefix('"').removesuffix('"')
        gpus += [(host, index, why) for index in _indexes(ranges)]
    return sorted(gpus)


def _indexes(ranges: str) -> Iterator[int]:
    """Expands a list such as `0,2-3`."""
    for part in ranges.split(","):
        bounds = part.split("-")
        yield from range(int(bounds[0]), int(bounds[-1]) + 1)


def managed_steps(out: str) -> list[StepView]:
    """Parses `scontrol --oneliner show step`."""
    fields = [dict(re.findall(r"(\w+)=(\S+)", line)) for line in out.splitlines() if line.startswith("StepId=")]
    return [StepView(step["StepId"], step.get("Name", ""), step.get("NodeList", "")) for step in fields]


def account(out: str) -> list[AccountRow] | None:
    """Parses `sacct --parsable --delimiter=SEPARATOR --format=ACCOUNT_FIELDS`."""
    rows = _rows(out, len(ACCOUNT_FIELDS) - 1, SEPARATOR, free=True)
    parsed = [_account(dict(zip(ACCOUNT_FIELDS, row, strict=True))) for row in rows]
    return _none_if_unparsable(out, [row for row in parsed if row is not None])


_PAIR = re.compile(r"(?:^|(?<=\s))([A-Z][A-Za-z:/_]*)=(.*?)(?=\s[A-Z][A-Za-z:/_]*=|\s*$)", re.DOTALL)


def scontrol(out: str) -> list[JobView] | None:
    """Parses `scontrol --oneliner show job`: one line per job, unless a job name contains newlines."""
    parsed = []
    for text in re.split(r"^(?=JobId=[0-9])", out, flags=re.MULTILINE)[1:]:
        # The job name may itself look like fields. It ends at UserId, the next real field.
        name, has_name, rest = text.partition(" UserId=")
        head, _, name = name.partition(" JobName=")
        pairs = dict(_PAIR.findall(f"{head} UserId={rest}")) if has_name else {}
        view = _scontrol_job(pairs, name)
        if view is not None:
            parsed.append(view)
    return _none_if_unparsable(out, parsed)


def job_fields(out: str) -> dict[str, str]:
    """Parses `scontrol show job` for one job. Free text has a line of its own, and may look like further fields."""
    fields: dict[str, str] = {}
    for line in map(str.strip, out.splitlines()):
        name, _, value = line.partition("=")
        fields |= {name: value} if name in FREE_TEXT_FIELDS else dict(_PAIR.findall(line))
    return {name: "" if value == "(null)" else value for name, value in fields.items()}


def _scontrol_job(pairs: Mapping[str, str], name: str) -> JobView | None:
    try:
        nodes = count(pairs["NumNodes"])
        restarts = int(pairs["Restarts"])
        limit = units.read_time(pairs["TimeLimit"])
        elapsed = units.read_time(pairs["RunTime"])
        field = parse_state(pairs["JobState"])
        job = pairs["JobId"].split()[0]
    except (KeyError, ValueError, IndexError):
        return None
    left = limit
    if field.state.running and isinstance(limit, int) and isinstance(elapsed, int):
        left = max(0, limit - elapsed)
    return JobView(
        job_id=job,
        state=field,
        reason=pairs.get("Reason", "None"),
        nodes=nodes,
        nodelist=hosts(pairs.get("NodeList", "")),
        time_limit=limit,
        time_left=left,
        restarts=restarts,
        requeue=pairs.get("Requeue") == "1",
        exit_code=parse_exit_code(pairs.get("ExitCode", "")),
        array_id=_scontrol_array_id(pairs, job),
        name=name,
    )


def _scontrol_array_id(pairs: Mapping[str, str], job: str) -> str:
    """Returns the ID that squeue would show, such as `7_1`, `7_[1-3]` or `8+0`."""
    if array := pairs.get("ArrayJobId"):
        task = pairs.get("ArrayTaskId", "")
        return f"{array}_{task}" if task.isdigit() else f"{array}_[{task}]"
    if het := pairs.get("HetJobId"):
        return f"{het}+{pairs.get('HetJobOffset')}"
    return job


def _none_if_unparsable(out: str, parsed: list[Row]) -> list[Row] | None:
    if parsed:
        return parsed
    has_other_text = bool(_HEADING.sub("", out).strip())
    return None if has_other_text else []


def _rows(out: str, count: int, delimiter: str, free: bool) -> Iterator[Sequence[str]]:
    """Yields rows of `count` fields, each ended by `delimiter`, followed by one free-text field if `free`."""
    field = rf"[^{delimiter}\n]*{re.escape(delimiter)}"
    # Rows start with a digit of the job ID; wrapper output does not, and may lack a final newline.
    start = rf"(?P<fields>[0-9]{field}(?:{field}){{{count - 1}}})"
    end = rf"(?P<free>[^{SEPARATOR}]*){SEPARATOR}" if free else r"(?P<free>)$"
    for match in re.finditer(rf"^{start}{end}", out, re.MULTILINE):
        row = [text.strip() for text in match["fields"].split(delimiter)[:-1]]
        if free:
            row.append(match["free"])
        yield row


def _job(row: Mapping[str, str]) -> JobView | None:
    try:
        nodes = count(row["numnodes"])
        restarts = int(row["restartcnt"])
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
        nodes = count(row["nnodes"] or "0")
        elapsed = int(row["elapsedraw"] or 0)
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
        start=_timestamp(row["start"]),
        end=_timestamp(row["end"]),
        elapsed=elapsed,
        memory=units.read_memory(row["maxrss"]),
        cluster=row["cluster"],
    )


def count(text: str) -> int:
    """Parses a node count. A range yields its minimum, and squeue's `2K` means 2048."""
    number = text.split("-")[0]
    return int(number[:-1]) * 1024 if number.endswith("K") else int(number)


def hosts(text: str) -> str:
    """Returns the hostlist, or '' for Slurm's placeholders such as `(null)`."""
    return "" if text in ("(null)", "None assigned", "None", "N/A") else text


def _timestamp(text: str) -> float | None:
    """Parses a Unix timestamp. Returns None for `Unknown`, `None` and 0, which mean "not yet"."""
    return float(text) if text.isdigit() and int(text) else None
