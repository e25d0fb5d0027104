"""The page of a run, for a browser: one file that needs nothing else, or the live view of dashboard.py.

What it shows is worked out here as plain data: the template has no arithmetic in it. Its size does not grow with the
run: curves have at most COLUMNS points, and of long lists the newest or the worst are shown, with how many there are.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from slurm_ft.observe import liveness, report, results, text
from slurm_ft.observe.incidents import FAILOVER_STAGES, OUTCOMES, STAGES, Incident
from slurm_ft.observe.jobs import describe_job
from slurm_ft.observe.ledger import Ledger, read
from slurm_ft.observe.page_charts import Axis, loss_chart, participants, participants_chart
from slurm_ft.observe.page_summary import PARTS, is_it_well, what_broke, what_it_cost
from slurm_ft.observe.report import Report
from slurm_ft.observe.status import ReplicaRow, Snapshot, color, with_newest
from slurm_ft.observe.text import span, utc_time
from slurm_ft.paths import RunPaths

if TYPE_CHECKING:
    import jinja2
MOST_INCIDENTS = 300
SHOWN = 20
"""Rows of a table that are seen at once; the others are one click away."""
TRACEBACKS, MOST_TRACEBACK = 20, 4000
"""Of so many incidents the traceback is in the page, and so many characters: its end says most."""


PHASES = {"detected": 1, "relaunched": 2, "joined": 3, "healed": 4, "committed": 5, "progressed": 5,
          "head": 2, "controller": 3, "adopted": 4}  # fmt: skip
"""The parts of an incident's bar, with the shade of each."""


@dataclass(frozen=True)
class Bar:
    """One incident. `parts` are its phases: their shade, where they begin and how wide they are in percent, and what
    to say of them."""

    incident: Incident
    number: int
    x: float
    after: str
    clock: str
    parts: list[tuple[int, float, float, str]]
    took: str
    told: str
    outcome: str
    level: str
    traceback: tuple[str, ...] = ()


def bars(found: Report, axis: Axis) -> list[Bar]:
    """The newest incidents, the newest first."""
    ranked = sorted(enumerate(found.incidents, 1), key=lambda item: item[1].failed, reverse=True)[:MOST_INCIDENTS]
    ends = sorted(max(incident.stages.values(), default=0.0) for _, incident in ranked)
    usual = ends[int(0.9 * (len(ends) - 1))] if ends else 0.0
    whole = min(ends[-1], 3 * usual) if usual else 1.0  # one hang must not make all others invisible
    told = [_bar(incident, number, axis, whole or 1.0) for number, incident in ranked]
    return [
        replace(bar, traceback=tuple(bar.incident.traceback[-MOST_TRACEBACK:].splitlines())) if n < TRACEBACKS else bar
        for n, bar in enumerate(told)
    ]


def _bar(incident: Incident, number: int, axis: Axis, whole: float) -> Bar:
    parts, at = [], 0.0
    stages = {
        name: t for name, t in incident.stages.items() if name != "progressed" or "committed" not in incident.stages
    }
    for name, seconds in sorted(stages.items(), key=itemgetter(1)):
        if name not in PHASES:
            continue
        begin, end = min(100.0, 100 * at / whole), min(100.0, 100 * seconds / whole)
        parts.append((PHASES[name], round(begin, 2), round(end - begin, 2), f"{name} after {span(seconds)}"))
        at = max(at, seconds)
    took = incident.repaired_after
    words = OUTCOMES[incident.outcome] + (
        f", {incident.rung}" if incident.rung and incident.outcome == "healed" else ""
    )
    words += f": {incident.why}" if incident.why and incident.why != incident.what else ""
    return Bar(
        incident=incident,
        number=number,
        x=axis.x(incident.failed) / 10,
        after=span(incident.failed - axis.start),
        clock=utc_time(incident.failed),
        parts=parts,
        took=text.NOTHING if took is None else span(took),
        told=" · ".join(f"{name} {text.short(stages[name])}" for name in STAGES if name in stages),
        outcome=words,
        level={"healed": "good", "finished": "good", "open": "warn", "interrupted": ""}.get(incident.outcome, "bad"),
    )


@dataclass(frozen=True)
class Failing:
    """A host, and what failed there."""

    host: str
    count: int
    causes: str
    newest: str


def failing_hosts(found: Report) -> list[Failing]:
    """The hosts with failures, the worst first."""
    of: dict[str, list[Incident]] = {}
    for incident in found.incidents:
        if incident.host:
            of.setdefault(incident.host, []).append(incident)
    ranked = sorted(of.items(), key=lambda item: (-len(item[1]), item[0]))
    return [Failing(host, len(all_), _causes(all_), utc_time(max(i.failed for i in all_))) for host, all_ in ranked]


def _causes(incidents: Iterable[Incident]) -> str:
    counts = Counter(incident.cause for incident in incidents).most_common()
    return ", ".join(cause if count == 1 else f"{cause} ({count} times)" for cause, count in counts)


def of_run(paths: RunPaths) -> str:
    """The page of a run as one file."""
    ledger, log = read(paths)
    values = compute(paths, ledger, log.damaged, time.time())
    return document(values, content(values))


def compute(paths: RunPaths, ledger: Ledger, damaged: int, now: float) -> dict[str, Any]:
    """What the templates show."""
    found = report.of_ledger(ledger, paths, damaged)
    if found.snapshot.ended is None:
        found = replace(found, snapshot=with_newest(found.snapshot, paths))
    alive, snapshot = liveness.is_alive(paths, found.snapshot, now), found.snapshot
    waits = "" if snapshot.started is not None else describe_job(paths, snapshot)
    axis = Axis(ledger.began or 0.0, max(snapshot.t or 0.0, ledger.began or 0.0))
    changes = participants(ledger)
    told = bars(found, axis)
    failures = Counter(incident.replica for incident in found.incidents)
    return {
        "found": found,
        "snapshot": snapshot,
        "state": snapshot.state(alive),
        "about": _about(snapshot, now, alive),
        "results": results.lines(found.checkpoints),
        "answers": [
            is_it_well(found, alive, now, waits),
            what_broke(found, alive),
            what_it_cost(found),
        ],
        "axis": axis,
        "participants": participants_chart(changes, axis, max([1, *(each.replicas for each in ledger.sessions)]))
        if changes
        else None,
        "loss": loss_chart(ledger, axis),
        "bars": told,
        "marks": list({round(bar.x, 1): bar for bar in told}.values()),
        "phases": _legend(found.incidents),
        "shares": _shares(found),
        "failures": failures,
        "ranks": {replica.id: replica.ranks for replica in ledger.state.replicas},
        "worst": _worst(snapshot.replicas, failures),
        "hosts": failing_hosts(found),
        "shown": SHOWN,
        "most": MOST_INCIDENTS,
        "at": utc_time(now),
    }


def _about(snapshot: Snapshot, now: float, alive: bool | None) -> str:
    """The line below the run's name."""
    hosts = len({host for row in snapshot.replicas for host in row.hosts})
    parts = [f"job {snapshot.job_id}" if snapshot.job_id else ""]
    if snapshot.replicas:
        parts.append(f"{text.plural(len(snapshot.replicas), 'replica')} on {text.plural(hosts, 'host')}")
    if snapshot.started is not None:
        parts += [f"started {utc_time(snapshot.started)}", f"elapsed {span(snapshot.elapsed(now, alive) or 0.0)}"]
    parts.append("" if snapshot.step is None else f"step {snapshot.step}")
    return " · ".join(filter(None, parts))


def _legend(incidents: Iterable[Incident]) -> list[tuple[int, str]]:
    """The shades of the bars with their names. A lost head has other phases, which its row names."""
    seen = {
        name for incident in incidents for name in incident.stages if name in PHASES and name not in FAILOVER_STAGES
    }
    seen -= {"progressed"} if "committed" in seen else set()
    return [(PHASES[name], name) for name in STAGES if name in seen]


def _shares(found: Report) -> list[tuple[str, float, str, str]]:
    """The parts of the time in which the run could have trained: name, percent, how long, what it is."""
    goodput = found.goodput
    if goodput.percent is None:
        return []
    parts = ((name, getattr(goodput, name)) for name in report.SHARES)
    return [(name, 100 * value / goodput.possible, span(value), PARTS[name]) for name, value in parts]


def _worst(rows: Sequence[ReplicaRow], failures: Mapping[int, int]) -> list[ReplicaRow]:
    """The replicas that are seen at once: those in trouble, then those that failed most."""
    ranked = sorted(rows, key=lambda row: (color(row.state) == "good", -failures.get(row.id, 0), row.id))
    return sorted(ranked[:SHOWN], key=lambda row: row.id)


@cache
def _templates() -> jinja2.Environment:
    import jinja2

    found = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=lambda value: text.clean(value) if type(value) is str else value,
    )
    found.filters.update(hostlist=text.hostlist, number=text.number, colour=color)
    return found


def content(values: Mapping[str, Any], live: int = 0) -> str:
    """What the page shows. Names and messages stay text: they are escaped, without control characters. `live` is the
    version of a page that is renewed."""
    return _templates().get_template("page_content.html.j2").render(values, live=live)


def document(values: Mapping[str, Any], shown: str, nonce: str = "") -> str:
    """The page with this content. It has a script if there is a `nonce`, which lets the browser run it."""
    return _templates().get_template("page.html.j2").render(values, content=shown, nonce=nonce)
