"""The page of a run, for a browser: one file that needs nothing else, or the live view of dashboard.py.

What it shows is worked out here as plain data: the template has no arithmetic in it. Its size does not grow with the
run: curves have at most COLUMNS points, and of long lists the newest or the worst are shown, with how many there are.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.observe import report, requests, results, runs, text
from slurm_ft.observe.ledger import OF_A_HEAD, OUTCOMES, STAGES, Incident, Ledger, read
from slurm_ft.observe.report import Report
from slurm_ft.observe.status import STALE_SECONDS, ReplicaRow, Snapshot, colour, with_newest
from slurm_ft.paths import RunPaths

if TYPE_CHECKING:
    import jinja2

COLUMNS = 1000
"""The width of a chart in its own units. No curve has more points than a few for each."""
MOST_INCIDENTS = 300
SHOWN = 20
"""Rows of a table that are seen at once; the others are one click away."""
TRACEBACKS, MOST_TRACEBACK = 20, 4000
"""Of so many incidents the traceback is in the page, and so many characters: its end says most."""


# --- the three answers -----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Answer:
    """`level` is good, warn, bad or ''."""

    question: str
    words: str
    more: str = ""
    level: str = ""


def is_it_well(found: Report, alive: bool | None, now: float, waits: str = "") -> Answer:
    """`waits` says for what a run waits that has not started."""

    def answer(level: str, words: str, more: str = "") -> Answer:
        return Answer("Is the run well?", words, more, level)

    snapshot, why = found.snapshot, found.end_reason
    state, rows = snapshot.state(alive).partition(":")[0], snapshot.replicas
    if state == "WAITING":
        return answer("warn", "It has not started", waits)
    if state == "DEAD":
        return answer("bad", "No, its controller is gone", f"nothing was heard of it since {_clock(snapshot.t)}")
    if snapshot.bad_loss and not snapshot.ended:
        return answer("bad", "No, its loss is not a number", snapshot.bad_loss[0])
    if snapshot.ended is not None:
        more = f"exit code {snapshot.ended}, {text.exit_meaning(snapshot.ended)}" + (f": {why}" if why else "")
        if snapshot.ended == 0:
            return answer("good", "It was stopped in order" if snapshot.stop else "Yes, it has ended well", why)
        if snapshot.ended == EXIT_TRY_AGAIN:
            return answer("warn", "It has ended and can go on", more)
        return answer("bad", "No, it has failed", more)
    if snapshot.stalls:
        return answer("bad", "No, it is stalled", snapshot.stalls[0])
    if snapshot.notes:
        return answer("bad", "No, its replicas do not train as one", snapshot.notes[0])
    if state == "STOPPING":
        return answer("warn", "It is being stopped", snapshot.stop)
    age = snapshot.age(now) or 0.0
    if age > 3 * STALE_SECONDS:
        return answer("warn", f"No news for {span(age)}", "does its head host still write to the run folder?")
    away = [row for row in rows if row.state not in ("TRAINING", "DONE", "FINISHED")]
    if not away:
        return answer("good", f"Yes, {'it trains' if len(rows) == 1 else f'all {len(rows)} replicas train'}")
    reason = f"replica {away[0].id}: {away[0].reason or away[0].state}"
    if len(away) < len(rows):
        return answer("warn", f"{len(rows) - len(away)} of {len(rows)} replicas train", reason)
    starts = not found.incidents and all(row.state != "FAILED" for row in rows)
    return answer("warn" if starts else "bad", "It is starting" if starts else "No replica trains", reason)


def what_broke(found: Report, alive: bool | None) -> Answer:
    question = "What broke last?"
    if found.snapshot.state(alive) == "DEAD":
        return Answer(
            question, "The run's controller", "it was killed, or its host was lost, with nobody to follow", "bad"
        )
    if not found.incidents:
        return Answer(question, "Nothing", "no replica has failed" if found.snapshot.replicas else "", "")
    last = max(found.incidents, key=lambda incident: incident.failed)
    who = "" if last.replica < 0 else f"Replica {last.replica}: "
    where = f"on {last.host}, " if last.host and last.host not in last.what else ""
    asked = ", injected as a test" if last.injected else ""
    more = f"{where}{_clock(last.failed)}{asked}: {_outcome(last)}"
    level = {"healed": "", "finished": "", "open": "warn"}.get(last.outcome, "bad")
    return Answer(question, (who or "") + last.what, more, level)


def _outcome(incident: Incident) -> str:
    took = incident.repaired_after
    if incident.outcome == "healed" and took is not None:
        return f"repaired within {span(took)}"
    return OUTCOMES[incident.outcome]


def what_it_cost(found: Report) -> Answer:
    question, goodput = "What did failures cost?", found.goodput
    if goodput.percent is None:
        return Answer(question, "Not known yet", "it has not trained")
    each = goodput.possible / max(1, len(found.snapshot.replicas))
    if found.snapshot.ended is None and not found.incidents and each < FIRST_SECONDS:
        return Answer(question, "Not known yet", "it has just begun to train")
    lost = {name: getattr(goodput, name) for name in report.SHARES if name != "useful"}
    cost, total, most = 100 - goodput.percent, sum(lost.values()), max(lost, key=lost.__getitem__)
    words = f"{cost:.1f} % of the training time" if cost >= 0.05 else "Next to nothing"
    more = (
        f"{span(total)}, summed over all replicas; most of it: {PARTS[most]}" if total >= 0.001 else "goodput is 100 %"
    )
    return Answer(question, words, more)


FIRST_SECONDS = 60.0
"""So early in a run one replica's slower start is most of what there is."""
PARTS = {
    "useful": "steps that last",
    "waiting": "healthy replicas that waited",
    "lost": "steps that were lost or done again",
    "finished": "replicas that had finished and waited for the others",
    "away": "replicas that were being restarted",
}

UNITS = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))


def span(seconds: float) -> str:
    """A span for people, by its two largest units: `2.4 s`, `3 min 20 s`, `1 d 6 h`."""
    if seconds < 10:
        return f"{seconds:.1f} s" if seconds >= 0.1 else f"{1000 * max(0.0, seconds):.0f} ms"
    left, parts = round(seconds), []
    for size, unit in UNITS:
        count, left = divmod(left, size)
        parts.append(f"{count} {unit}" if count else "")
    first = next(index for index, part in enumerate(parts) if part)
    return " ".join(filter(None, parts[first : first + 2]))


def _clock(t: float | None) -> str:
    """A time of day for people, in UTC."""
    found = text.iso(t)
    return "an unknown time" if found is None else f"{found[:10]} {found[11:19]} UTC"


# --- charts ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Axis:
    """The time of a run, from left to right."""

    start: float
    end: float

    def x(self, t: float) -> float:
        """In units of a chart."""
        part = (t - self.start) / (self.end - self.start) if self.end > self.start else 0.0
        return round(COLUMNS * min(1.0, max(0.0, part)), 1)

    @property
    def ticks(self) -> list[tuple[float, str]]:
        """Percent of the width, and the time since the start there."""
        long = self.end - self.start
        step = next((step for step in TICKS if long / step <= 8), math.ceil(long / 8 / TICKS[-1]) * TICKS[-1])
        return [(self.x(self.start + n * step) / 10, _tick(n * step)) for n in range(int(long / step) + 1)]


def _tick(seconds: float) -> str:
    return f"{seconds:g} s" if 0 < seconds < 60 else span(seconds) if seconds else "0"


TICKS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, *(60 * n for n in (1, 2, 5, 10, 20, 30)),
         *(3600 * n for n in (1, 2, 3, 6, 12)), *(86400 * n for n in (1, 2, 7, 14, 30)))  # fmt: skip


@dataclass(frozen=True)
class Chart:
    """A curve in a box of COLUMNS x 100, and the values beside it: percent from the top, and words."""

    line: str
    area: str
    values: list[tuple[float, str]]


def participants(ledger: Ledger) -> list[tuple[float, int]]:
    """How many replicas trained from when on."""
    attempts = [(attempt, session) for session in ledger.sessions for attempt in session.attempts.values()]
    silent = all(attempt.first is None for attempt, _ in attempts)  # a program that reports nothing
    changes = Counter[float]()
    for attempt, session in attempts:
        began = attempt.started if silent else attempt.first
        after = session.attempts.get((attempt.replica, attempt.number + 1))
        ends = (attempt.end, after.started if after else None, session.ended)
        ended = next((t for t in ends if t is not None), None)
        if began is not None and (ended is None or ended > began):
            changes[began] += 1
            changes[session.last if ended is None else ended] -= 1 if ended is not None else 0
    count, found = 0, []
    for t in sorted(changes):
        count += changes[t]
        found.append((t, count))
    return found


def participants_chart(changes: Sequence[tuple[float, int]], axis: Axis, most: int) -> Chart:
    """Where many changes fall on one column, their extremes and the last one stay."""
    close = len(changes) > COLUMNS
    columns: dict[float, list[int]] = {}
    for t, value in changes:
        columns.setdefault(round(axis.x(t)) if close else axis.x(t), []).append(value)
    base = _base([value for _, value in changes], most)

    def y(value: int) -> float:
        return round(100 * (most - value) / (most - base), 2)

    path = [f"M0 {y(0):g}"]
    for x, values in columns.items():
        kept = values if len(values) < 4 else [min(values), max(values), values[-1]]
        path.append(f"H{x:g}" + "".join(f"V{y(value):g}" for value in kept))
    line, step = "".join(path) + f"H{COLUMNS}", math.ceil((most - base) / 4)
    return Chart(
        line, "" if base else f"{line}V100H0Z", [(y(value), str(value)) for value in range(most, base - 1, -step)]
    )


def _base(counts: Sequence[int], most: int) -> int:
    """Where the axis begins: of 64 replicas one that is away must be seen. What was before all were there, and after,
    does not count."""
    full = [place for place, count in enumerate(counts) if count >= most]
    lowest = min(counts[full[0] : full[-1] + 1]) if full else 0
    return max(0, most - 4 * (most - lowest)) if lowest < most else 0


def loss_chart(ledger: Ledger, axis: Axis) -> Chart | None:
    """None where no replica told a loss."""
    replicas = max((session.replicas for session in ledger.sessions), default=1)
    points = ledger.loss.points(axis.start, axis.end, int(min(COLUMNS, max(2, ledger.loss.steps / max(1, replicas)))))
    if not points:
        return None
    low, high = _reach([loss for _, loss in points])
    begins = [session.started for session in ledger.sessions[1:]]
    path, before = list[str](), -math.inf
    for t, loss in points:
        new = not path or any(before < begin <= t for begin in begins)  # nothing trained between two jobs
        path.append(f"{'M' if new else 'L'}{axis.x(t):g} {100 * (high - loss) / (high - low):.1f}" + "h0" * new)
        before = t
    return Chart("".join(path), "", [(100 * (high - v) / (high - low), f"{v:g}") for v in _round_values(low, high)])


def _reach(values: Sequence[float]) -> tuple[float, float]:
    """From where to where a chart of these goes. A few that are far above all others leave it at the top."""
    ranked = sorted(values)
    low, usual, high = ranked[0], ranked[int(0.97 * (len(ranked) - 1))], ranked[-1]
    high = min(high, low + 4 * (usual - low)) if usual > low else high
    space = 0.06 * (high - low) or abs(high) * 0.1 or 1.0
    return low - space, high + space


def _round_values(low: float, high: float) -> list[float]:
    """Two to five round numbers between these."""
    size = 10 ** math.floor(math.log10((high - low) / 2))
    step = next(size * n for n in (1, 2, 5, 10) if (high - low) / (size * n) <= 5)
    return [float(f"{n * step:.6g}") for n in range(math.ceil(low / step), math.floor(high / step) + 1)]


# --- incidents -------------------------------------------------------------------------------------------------------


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
        clock=_clock(incident.failed),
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
    return [Failing(host, len(all_), _causes(all_), _clock(max(i.failed for i in all_))) for host, all_ in ranked]


def _causes(incidents: Iterable[Incident]) -> str:
    counts = Counter(incident.cause for incident in incidents).most_common()
    return ", ".join(cause if count == 1 else f"{cause} ({count} times)" for cause, count in counts)


# --- the page --------------------------------------------------------------------------------------------------------


def of_run(paths: RunPaths) -> str:
    """The page of a run as one file."""
    ledger, log = read(paths)
    values = compute(paths, ledger, log.damaged, time.time())
    return whole(values, content(values))


def compute(paths: RunPaths, ledger: Ledger, damaged: int, now: float) -> dict[str, Any]:
    """What the templates show."""
    found = report.of_ledger(ledger, paths, damaged)
    if found.snapshot.ended is None:
        found = replace(found, snapshot=with_newest(found.snapshot, paths))
    alive, snapshot = runs.is_alive(paths, found.snapshot, now), found.snapshot
    waits = "" if snapshot.started is not None else requests.in_queue(paths, snapshot)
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
        "at": _clock(now),
    }


def _about(snapshot: Snapshot, now: float, alive: bool | None) -> str:
    """The line below the run's name."""
    hosts = len({host for row in snapshot.replicas for host in row.hosts})
    parts = [f"job {snapshot.job_id}" if snapshot.job_id else ""]
    if snapshot.replicas:
        parts.append(f"{text.plural(len(snapshot.replicas), 'replica')} on {text.plural(hosts, 'host')}")
    if snapshot.started is not None:
        parts += [f"started {_clock(snapshot.started)}", f"elapsed {span(snapshot.elapsed(now, alive) or 0.0)}"]
    parts.append("" if snapshot.step is None else f"step {snapshot.step}")
    return " · ".join(filter(None, parts))


def _legend(incidents: Iterable[Incident]) -> list[tuple[int, str]]:
    """The shades of the bars with their names. A lost head has other phases, which its row names."""
    seen = {name for incident in incidents for name in incident.stages if name in PHASES and name not in OF_A_HEAD}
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
    ranked = sorted(rows, key=lambda row: (colour(row.state) == "good", -failures.get(row.id, 0), row.id))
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
    found.filters.update(hostlist=text.hostlist, number=text.number, colour=colour)
    return found


def content(values: Mapping[str, Any], live: int = 0) -> str:
    """What the page shows. Names and messages stay text: they are escaped, without control characters. `live` is the
    version of a page that is renewed."""
    return _templates().get_template("page_content.html.j2").render(values, live=live)


def whole(values: Mapping[str, Any], shown: str, nonce: str = "") -> str:
    """The page with this content. It has a script if there is a `nonce`, which lets the browser run it."""
    return _templates().get_template("page.html.j2").render(values, content=shown, nonce=nonce)
