"""Renders the HTML report of a run, as a self-contained file or for the dashboard.

All values are computed here; the templates only lay them out. The page size is bounded: curves are downsampled, and
long lists show only the newest or worst entries.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from slurm_ft.core.roles import with_role
from slurm_ft.errors import EXIT_TRY_AGAIN, STOP_CODES
from slurm_ft.observe import joined_jobs, liveness, report, results, story, text, training
from slurm_ft.observe.event_text import count_replicas
from slurm_ft.observe.incidents import FAILOVER_STAGES, STAGES, Incident
from slurm_ft.observe.jobs import describe_job
from slurm_ft.observe.ledger import Ledger, read
from slurm_ft.observe.participation import participants
from slurm_ft.observe.render.page_charts import Axis, loss_chart, participants_chart
from slurm_ft.observe.report import Report
from slurm_ft.observe.status import (
    JOB_COLUMNS,
    STALE_SECONDS,
    ReplicaRow,
    RunStatus,
    color,
    describe_missed,
    describe_next_jobs,
    describe_queue,
    job_cells,
    shown_rows,
    shown_state,
    total_elapsed,
    total_waited,
    with_jobs,
    with_newest,
)
from slurm_ft.observe.text import span, utc_time
from slurm_ft.run_folder.paths import RunPaths

if TYPE_CHECKING:
    import jinja2

MAX_INCIDENTS = 300
VISIBLE_ROWS = 20
"""The number of table rows that are visible before the user expands the table."""
TRACEBACKS = 20
MAX_TRACEBACK_CHARS = 4000
"""The number of incidents whose traceback is included, and the characters to keep from the end of each."""


RESOLVED = ("healed", "finished", "rolled back", "dismissed")
"""The outcomes of an incident that need no attention."""
PHASES = {"detected": 1, "relaunched": 2, "joined": 3, "healed": 4, "committed": 5, "progressed": 5,
          "head": 2, "controller": 3, "adopted": 4}  # fmt: skip
"""The shade of each recovery stage in an incident's bar."""
MAX_HEADLINE_WIDTH = 300


@dataclass(frozen=True)
class Bar:
    """One row of the incident table. `parts` holds (shade, start in percent, width in percent, tooltip) for each
    stage."""

    incident: Incident
    number: int
    x: float
    after: str
    clock: str
    parts: list[tuple[int, float, float, str]]
    duration: str
    timeline: str
    outcome: str
    level: str
    traceback: tuple[str, ...] = ()


def bars(data: Report, axis: Axis) -> list[Bar]:
    """Returns rows for the most recent incidents, newest first."""
    ranked = sorted(enumerate(data.incidents, 1), key=lambda item: item[1].failed, reverse=True)[:MAX_INCIDENTS]
    ends = sorted(max(incident.stages.values(), default=0.0) for _, incident in ranked)
    p90 = ends[int(0.9 * len(ends))] if ends else 0.0
    scale = min(ends[-1], 3 * p90) if p90 else 1.0  # one long hang must not shrink all other bars
    rows = [_bar(incident, number, axis, scale or 1.0) for number, incident in ranked]
    return [
        replace(bar, traceback=tuple(bar.incident.traceback[-MAX_TRACEBACK_CHARS:].splitlines()))
        if n < TRACEBACKS
        else bar
        for n, bar in enumerate(rows)
    ]


def _bar(incident: Incident, number: int, axis: Axis, scale: float) -> Bar:
    parts = []
    at = 0.0
    stages = {
        name: t for name, t in incident.stages.items() if name != "progressed" or "committed" not in incident.stages
    }
    for name, seconds in sorted(stages.items(), key=itemgetter(1)):
        if name not in PHASES:
            continue
        begin = min(100.0, 100 * at / scale)
        end = min(100.0, 100 * seconds / scale)
        parts.append((PHASES[name], round(begin, 2), round(end - begin, 2), f"{name} after {span(seconds)}"))
        at = max(at, seconds)
    duration = incident.recovery_seconds
    has_recovered_in_job = incident.outcome == "healed" and not incident.recovered_in
    levels = {"open": "warn", "interrupted": ""} | dict.fromkeys(RESOLVED, "good")
    level = levels.get(incident.outcome, "bad")
    outcome = incident.outcome_description + (
        f", {incident.restart_description}" if incident.restart_level and has_recovered_in_job else ""
    )
    outcome += f": {incident.why}" if incident.why and incident.why != incident.what else ""
    return Bar(
        incident=incident,
        number=number,
        x=axis.x(incident.failed) / 10,
        after=span(incident.failed - axis.start),
        clock=utc_time(incident.failed),
        parts=parts,
        duration=text.NOTHING if duration is None else span(duration),
        timeline=" · ".join(f"{name} {text.short(stages[name])}" for name in STAGES if name in stages),
        outcome=outcome,
        level="warn" if incident.needs_job else level,
    )


@dataclass(frozen=True)
class NodeFailures:
    """The failures on one node."""

    host: str
    count: int
    causes: str
    newest: str


def failing_hosts(data: Report) -> list[NodeFailures]:
    """Returns the nodes that had failures, those with the most first."""
    by_host: dict[str, list[Incident]] = {}
    for incident in data.incidents:
        if incident.host:
            by_host.setdefault(incident.host, []).append(incident)
    ranked = sorted(by_host.items(), key=lambda item: (-len(item[1]), item[0]))
    return [
        NodeFailures(host, len(incidents), _causes(incidents), utc_time(max(i.failed for i in incidents)))
        for host, incidents in ranked
    ]


def _causes(incidents: Iterable[Incident]) -> str:
    counts = Counter(incident.cause_description for incident in incidents).most_common()
    return ", ".join(cause if count == 1 else f"{cause} ({count} times)" for cause, count in counts)


@dataclass(frozen=True)
class Answer:
    """One card. `level` selects its color: `good`, `warn`, `bad` or empty."""

    question: str
    headline: str
    detail: str = ""
    level: str = ""


def health(data: Report, alive: bool | None, now: float, job_state: str = "") -> Answer:
    """Returns the card on the run's health. `job_state` describes the Slurm job of a run that has not started."""
    status = data.status
    state = status.state(alive).partition(":")[0]
    if status.queued:
        return _health("warn", "It is waiting for its job", "; ".join(describe_next_jobs(status)))
    if status.missed:
        return _health("bad", "No, its next job has not resumed it", describe_missed(status))
    if state == "WAITING":
        return _health("warn", "It has not started", job_state or describe_queue(status))
    if state == "DEAD":
        return _health("bad", "No, its controller is gone", f"no update since {utc_time(status.t)}")
    if status.bad_loss and not status.ended:
        return _health("bad", "No, its loss is not a number", status.bad_loss[0])
    if status.ended is not None:
        return _health_at_end(data, state)
    if status.stalls:
        return _health("bad", "No, it is stalled", status.stalls[0])
    if data.out_of_sync:
        return _health("bad", "No, its replicas are out of sync", status.notes[0])
    if data.high_loss:
        return _health("bad", "No, its loss has risen", data.high_loss)
    if state == "STOPPING":
        return _health("warn", "It is being stopped", status.stop)
    age = status.age(now) or 0.0
    if age > 3 * STALE_SECONDS:
        return _health("warn", f"No update for {span(age)}", "check that the head node can write to the run folder")
    return _health_of_replicas(data)


def _health(level: str, headline: str, detail: str = "") -> Answer:
    return Answer("Is the run healthy?", headline, detail, level)


def _health_at_end(data: Report, state: str) -> Answer:
    status = data.status
    why = data.end_reason
    detail = "; ".join(story.outcome_lines(status, why))
    if status.ended == 0 and data.has_diverged:
        return _health("bad", "No, its replicas ended with different weights", status.notes[0])
    if status.ended == 0 and data.high_loss:
        return _health("bad", "No, it has ended with a high loss", data.high_loss)
    if status.ended == 0:
        return _health("good", "It was stopped gracefully" if status.stop else "Yes, it finished successfully", why)
    if status.ended == EXIT_TRY_AGAIN:
        return _health("warn", "It has ended unfinished" if status.roles else "It has ended and can be resumed", detail)
    if state == "STOPPED" or status.ended in STOP_CODES:
        return _health("", "It was stopped", detail)
    return _health("bad", "No, it has failed", detail)


def _health_of_replicas(data: Report) -> Answer:
    status = data.status
    rows = status.replicas
    active = "running" if status.roles else "training"  # a Monarch program need not report steps
    down = [row for row in rows if row.state not in (active.upper(), "TRAINING", "DONE", "FINISHED")]
    vacant = [row for row in down if status.is_shared and not row.hosts]  # as usual while some jobs are queued
    if len(vacant) < len(rows):
        down = [row for row in down if row not in vacant]
    if not down and status.notes:
        return _health("warn", "It is training, but slowed by a straggler", status.notes[0])
    if not down and vacant:
        training_rows = f"{len(rows) - len(vacant)} of {len(rows)} replicas"
        return _health("good", f"Yes, it is training with {training_rows}", "the others have no job at the moment")
    if not down:
        return _health("good", f"Yes, {'it is' if len(rows) == 1 else f'all {len(rows)} replicas are'} {active}")
    first = with_role(down[0].id, down[0].role)
    reason = (f"replica {first}: " if len(rows) > 1 else "") + (down[0].reason or down[0].state)
    if up := sum(row not in down and row not in vacant for row in rows):
        return _health("warn", f"{up} of {len(rows)} replicas are {active}", reason)
    starting = not data.incidents and all(row.state != "FAILED" for row in rows)
    if starting:
        return _health("warn", "It is starting", reason)
    return _health("bad", "No replica is training" if len(rows) > 1 else "No, it is not training", reason)


def last_failure(data: Report, alive: bool | None) -> Answer:
    question = "What failed last?"
    if data.status.state(alive) == "DEAD":
        return Answer(
            question, "The run's controller", "it was killed or lost its node, and no other node took over", "bad"
        )
    last = story.last(data.incidents)
    if last is None:
        return Answer(question, "An earlier job", "it ended without a record of its end")
    names_replica = last.replica >= 0 and len(data.status.replicas) > 1
    prefix = f"Replica {with_role(last.replica, last.role)}: " if names_replica else ""
    detail = "; ".join(filter(None, (f"{utc_time(last.failed)}: {story.outcome(last)}", story.consequence(last))))
    levels = {"open": "warn"} | dict.fromkeys(RESOLVED, "")
    level = levels.get(last.outcome, "warn" if last.needs_job else "bad")
    return Answer(question, text.fit(prefix + story.cause(last), MAX_HEADLINE_WIDTH), detail, level)


def failure_cost(data: Report) -> Answer:
    question = "What did failures cost?"
    goodput = data.goodput
    if data.status.roles:
        return Answer(question, "Not measured", "only the Monarch program knows which work was lost")
    if goodput.percent is None:
        return Answer(question, "Not known yet", "training has not started")
    lost = {name: getattr(goodput, name) for name in ("lost", "away")}
    total = sum(lost.values())
    largest = max(lost, key=lost.__getitem__)
    return _cost(question, data, total, f"most of it: {PARTS[largest]}")


def planned_cost(data: Report) -> Answer:
    return _cost("What did planned restarts cost?", data, data.goodput.planned, _describe_part("planned", data))


def _cost(question: str, data: Report, seconds: float, cause: str) -> Answer:
    percent = 100 * seconds / data.goodput.possible
    headline = f"{percent:.1f} % of the training time" if percent >= 0.05 else "Almost nothing"
    summed = ", summed over all replicas" if len(data.status.replicas) > 1 else ""
    detail = f"{span(seconds)}{summed}; {cause}" if seconds >= 0.001 else ""
    return Answer(question, headline, detail)


PARTS = {
    "useful": "training steps that were kept",
    "waiting": "slow steps, such as those with a checkpoint",
    "lost": "training steps that were lost, repeated or held up by a failure",
    "finished": "replicas that had finished and waited for the others",
    "away": "restarts after failures",
    "planned": "stops, time limits, preemptions and moves",
}


def _describe_part(name: str, data: Report) -> str:
    if name == "planned" and data.status.joined_jobs:
        return f"{PARTS[name]}, and the starts and leaves of joined jobs"
    return PARTS[name]


def of_run(paths: RunPaths) -> str:
    """Returns the report of a run as a self-contained HTML document."""
    ledger, log = read(paths)
    values = compute(paths, ledger, log.damaged, time.time())
    return document(values, content(values))


def compute(paths: RunPaths, ledger: Ledger, damaged: int, now: float) -> dict[str, Any]:
    """Returns the template variables."""
    data = report.of_ledger(ledger, paths, damaged, queries_slurm=True)
    if data.status.ended is None:
        data = replace(data, status=with_jobs(with_newest(data.status, paths), ledger))
    alive = liveness.is_alive(paths, data.status, now)
    status = data.status
    data = replace(report.with_shown_incidents(data, alive), training=training.summarize(ledger, status, alive))
    axis = Axis(ledger.began or 0.0, max(status.t or 0.0, ledger.began or 0.0))
    changes = participants(ledger)
    rows = bars(data, axis)
    failures = Counter(incident.replica for incident in data.incidents)
    answers = [health(data, alive, now, describe_job(paths, status) or "")]
    if data.training.has_failed:
        answers += [last_failure(data, alive), failure_cost(data)]
    if data.has_planned_restarts:
        answers.append(planned_cost(data))
    return {
        "report": data,
        "status": status,
        "has_several": len(status.replicas) > 1,
        "state": shown_state(status, alive),
        "job_columns": JOB_COLUMNS,
        "jobs": job_cells(status)[-MAX_INCIDENTS:],
        "joined_columns": joined_jobs.COLUMNS,
        "joined_jobs": joined_jobs.cells(status.joined_jobs[-MAX_INCIDENTS:]),
        "waited": span(total_waited(status)),
        "about": _subtitle(status, now, alive),
        "results": results.lines(data.checkpoints),
        "training": training.lines(data.training),
        "protection": training.protection_lines(data.training),
        "answers": answers,
        "axis": axis,
        "participants": participants_chart(changes, axis, max([1, *(session.replicas for session in ledger.sessions)]))
        if changes
        else None,
        "loss": loss_chart(ledger),
        "bars": rows,
        "markers": list({round(bar.x, 1): bar for bar in rows}.values()),
        "phases": _legend(data.incidents),
        "shares": _shares(data),
        "share_names": report.SHARES,
        "failures": failures,
        "ranks": {replica.id: replica.ranks for replica in ledger.state.replicas},
        "worst": _worst(shown_rows(status), failures),
        "hosts": failing_hosts(data),
        "shown": VISIBLE_ROWS,
        "max_rows": MAX_INCIDENTS,
        "at": utc_time(now),
    }


def _subtitle(status: RunStatus, now: float, alive: bool | None) -> str:
    """Returns the subtitle below the run's name."""
    hosts = len({host for row in status.replicas for host in row.hosts})
    parts = [f"job {(status.queued or status).job_id}" if status.job_id else ""]
    if status.replicas:
        with_nodes = sum(bool(row.hosts) for row in status.replicas)
        replicas = f"{count_replicas(with_nodes, len(status.replicas))} on " if len(status.replicas) > 1 else ""
        parts.append(replicas + text.plural(hosts, "node"))
    if status.started is not None:
        parts += [f"started {utc_time(status.started)}", f"elapsed {span(total_elapsed(status, now, alive) or 0.0)}"]
    return " · ".join(filter(None, parts))


def _legend(incidents: Iterable[Incident]) -> list[tuple[int, str]]:
    """Returns (shade, stage) for the legend. Failover stages are omitted, because their rows name them."""
    seen = {
        name for incident in incidents for name in incident.stages if name in PHASES and name not in FAILOVER_STAGES
    }
    seen -= {"progressed"} if "committed" in seen else set()
    return [(PHASES[name], name) for name in STAGES if name in seen]


def _shares(data: Report) -> list[tuple[str, float, str, str]]:
    """Returns (name, percent, duration, description) for each goodput category."""
    goodput = data.goodput
    if goodput.percent is None or not data.was_interrupted:
        return []
    applies = {"finished": len(data.status.replicas) > 1, "planned": goodput.planned > 0}
    parts = ((name, getattr(goodput, name)) for name in report.SHARES if applies.get(name, True))
    return [(name, 100 * value / goodput.possible, span(value), _describe_part(name, data)) for name, value in parts]


def _worst(rows: Sequence[ReplicaRow], failures: Mapping[int, int]) -> list[ReplicaRow]:
    """Selects the replicas to show initially: unhealthy ones first, then those with the most failures."""
    ranked = sorted(rows, key=lambda row: (color(row.state) == "good", -failures.get(row.id, 0), row.id))
    return sorted(ranked[:VISIBLE_ROWS], key=lambda row: row.id)


@cache
def _templates() -> jinja2.Environment:
    import jinja2

    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=lambda value: text.clean(value) if type(value) is str else value,
    )
    environment.filters.update(hostlist=text.hostlist, number=text.number, color=color, bind_units=_bind_units)
    return environment


def _bind_units(sentence: str) -> str:
    """Keeps a browser from breaking the line between a number and its unit."""
    return re.sub(r"(?<=\d) (?=(ms|s|min|h|d)\b|%)", "\N{NO-BREAK SPACE}", sentence)


def content(values: Mapping[str, Any], live: int = 0) -> str:
    """Renders the page body, escaping all text from the run. `live` is the dashboard's page version, or 0 for a
    file."""
    return _templates().get_template("page_content.html.j2").render(values, live=live)


def document(values: Mapping[str, Any], body: str, nonce: str = "") -> str:
    """Wraps `body` in an HTML document. With a Content-Security-Policy `nonce`, adds the script for live updates."""
    return _templates().get_template("page.html.j2").render(values, content=body, nonce=nonce)
