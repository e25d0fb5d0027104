"""Text for terminals: columns, times, hostlists, and events in plain words.

Widths are counted in terminal cells, not characters: a CJK character takes two, a combining mark none. Nothing that
came from a file reaches the terminal with its control characters: `clean` shows them as `?`, so that a host name or a
traceback can neither move the cursor nor break a table.

A training commits thousands of steps; a person wants to see what changed. So `Narrator` keeps back what repeats.
"""

from __future__ import annotations

import math
import re
import shlex
import signal
import textwrap
import time
import unicodedata
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from slurm_ft.core.commits import Commits, of_record
from slurm_ft.core.divergence import separate_words
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import (
    EXIT_DONE,
    EXIT_FAILED,
    EXIT_LAUNCH,
    EXIT_PERMANENT,
    EXIT_TRY_AGAIN,
    EXIT_USAGE,
    HostlistError,
    UsageError,
)
from slurm_ft.faults import FAULTS, Target
from slurm_ft.slurm.formats import compress

NOTHING = "-"
ELLIPSIS = "…"
COLOURS = {"good": "\x1b[32m", "warn": "\x1b[33m", "bad": "\x1b[31m", "dim": "\x1b[2m"}
RESET = "\x1b[0m"


def clean(text: object) -> str:
    """`text` on one line, without control characters."""
    words = re.sub(r"[\t\r\n]+", " ", str(text))
    return "".join("?" if unicodedata.category(char) in ("Cc", "Cs") else char for char in words)


def width(text: str) -> int:
    """How many terminal cells `text` takes."""
    return sum(_cells(char) for char in text)


def _cells(char: str) -> int:
    if char.isascii():
        return 1
    if unicodedata.combining(char) or unicodedata.category(char) in ("Mn", "Me", "Cf"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1


def wrap(text: str, cells: int, indent: int) -> list[str]:
    """`text` in lines that take at most `cells` each, all but the first indented. One that fits stays as it is."""
    if width(text) <= cells or cells <= 2 * indent:
        return [fit(text, cells)]
    lines = textwrap.wrap(text, cells, subsequent_indent=" " * indent, drop_whitespace=True)
    return [fit(line, cells) for line in lines]


def fit(text: str, cells: int) -> str:
    """`text`, cut with an ellipsis so that it takes at most `cells`."""
    if width(text) <= cells:
        return text
    kept, used = [], 0
    for char in text:
        used += _cells(char)
        if used > cells - 1:
            break
        kept.append(char)
    return "".join(kept) + ELLIPSIS if cells > 0 else ""


def pad(text: str, cells: int, right: bool = False) -> str:
    blanks = " " * max(0, cells - width(text))
    return blanks + text if right else text + blanks


def table(
    columns: Sequence[str], rows: Iterable[Sequence[str]], right: Iterable[str] = (), header: bool = True
) -> list[str]:
    """Lines of a table like squeue's: the names on top, one blank between columns, no frame.

    The last column is not padded. Columns named in `right` are set to the right.
    """
    body = [[clean(cell) for cell in row] for row in rows]
    lines = ([list(columns)] if header else []) + body
    widths = [max((width(line[i]) for line in lines), default=0) for i in range(len(columns))]
    numeric = set(right)
    return [
        " ".join(pad(cell, cells, name in numeric) for cell, cells, name in zip(line, widths, columns, strict=True))
        .rstrip()
        for line in lines
    ]  # fmt: skip


def paint(text: str, colour: str, on: bool) -> str:
    return f"{COLOURS[colour]}{text}{RESET}" if on and colour in COLOURS else text


def plural(count: int, word: str) -> str:
    return f"{count} {word}" if count == 1 else f"{count} {word}s"


def number(value: float | None, digits: int) -> str:
    return NOTHING if value is None else f"{value:.{digits}f}"


def finite(value: float | None) -> float | None:
    """A number as JSON can hold it: NaN and infinity become null."""
    return value if value is not None and math.isfinite(value) else None


def rounded(value: float | None) -> float | None:
    """Seconds and percents in JSON: to the thousandth."""
    return None if finite(value) is None or value is None else round(value, 3)


def short(seconds: float) -> str:
    """A span for people who compare recoveries: `0.4ms`, `0.02s`, `1.4s`, `95s`."""
    if seconds < 0.01:
        return f"{1000 * seconds:.1f}ms"
    if seconds < 0.1:
        return f"{seconds:.2f}s"
    return f"{seconds:.1f}s" if seconds < 60 else f"{seconds:.0f}s"


def elapsed(seconds: float | None) -> str:
    """A span as squeue writes it: `1:05`, `2:00:00`, `1-02:00:00`."""
    if seconds is None:
        return NOTHING
    minutes, second = divmod(max(0, int(seconds)), 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    if days:
        return f"{days}-{hour:02}:{minute:02}:{second:02}"
    return f"{hour}:{minute:02}:{second:02}" if hour else f"{minute}:{second:02}"


def iso(t: float | None) -> str | None:
    """A time as ISO 8601 in UTC, to the millisecond."""
    if t is None:
        return None
    try:
        return datetime.fromtimestamp(t, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except (ValueError, OverflowError, OSError):
        return None


def hostlist(hosts: Sequence[str]) -> str:
    """Hosts in Slurm's bracket form, or as they are where that form cannot hold them."""
    try:
        return compress([str(host) for host in hosts]) or NOTHING
    except HostlistError:
        return ",".join(map(str, hosts)) or NOTHING


SELECTOR = re.compile(r"\d{1,6}(-\d{1,6})?(,\d{1,6}(-\d{1,6})?)*")


def selected(selector: str) -> frozenset[int]:
    """The numbers in a selector such as `1,3,5-8`. Raises UsageError for anything else."""
    if not SELECTOR.fullmatch(selector):
        raise UsageError(f"`{selector}` does not select replicas", "write it like 2 or 1,3,5-8")
    chosen: set[int] = set()
    for part in selector.split(","):
        first, _, last = part.partition("-")
        chosen.update(range(int(first), int(last or first) + 1))
    return frozenset(chosen)


def pick(columns: Sequence[str], wanted: str | None) -> list[str]:
    """The columns of `--format`: `A,B` chooses, `+A` adds to the usual ones. Raises UsageError."""
    if not wanted:
        return list(columns)
    names = [name.strip().upper() for name in wanted.removeprefix("+").split(",") if name.strip()]
    return [*columns, *names] if wanted.startswith("+") else names


def cells(columns: Sequence[str], values: Mapping[str, str]) -> list[str]:
    """A row with these columns. Raises UsageError, with the known ones, for a column there is not."""
    unknown = [name for name in columns if name not in values]
    if unknown:
        raise UsageError(f"there is no column `{unknown[0]}`", f"columns: {', '.join(values)}")
    return [values[name] for name in columns]


# --- events ------------------------------------------------------------------------------------------------------


PROGRESS_SECONDS = 10.0

NO_REASON = "no reason given"
Data = Mapping[str, Any]


EXIT_MEANINGS = {
    EXIT_DONE: "done",
    EXIT_FAILED: "the training failed",
    EXIT_USAGE: "what was asked cannot be done as asked",
    EXIT_TRY_AGAIN: "it may work later: requeue it",
    EXIT_PERMANENT: "it will fail again in the same way: do not requeue it",
    EXIT_LAUNCH: "Slurm or the local launcher could not start it",
}


def exit_meaning(code: int | None) -> str:
    """An exit code of slurm-ft, a rank or a step, in words."""
    if code is None:
        return "it has not ended"
    if code in EXIT_MEANINGS:
        return EXIT_MEANINGS[code]
    return f"ended by {_signal_name(code - 128)}" if 128 < code < 193 else "a code of the program's own"


def _signal_name(number: int) -> str:  # that of slurm_ft.processes comes with asyncio
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


class Narrator:
    """Turns events into lines: seconds since the start, replica, what happened.

    It tells a replica's progress at most every PROGRESS_SECONDS, a quorum only when its number changes, a commit only
    when it is the first of an attempt, when it failed for the first time, or when another try of it succeeded.
    """

    def __init__(self, verbose: bool = False) -> None:
        self._verbose = verbose
        self.start: float | None = None
        self._told: dict[int, float] = {}
        self._quorum: Any = None
        self._committed: set[tuple[int | None, Any]] = set()

    def go_on(self, start: float, committed: Iterable[tuple[int, int]]) -> None:
        """Begin in the middle of a session: when it started, and the attempts (replica, number) that had begun."""
        self.start = start
        self._committed.update(committed)

    def line(self, event: Event) -> str | None:
        """The line for an event, or None for one that is kept back."""
        if self.start is None or event.kind is Kind.RUN_STARTED:
            self.start = event.t
        words = self._words(event)
        if not words:
            return None
        who = "-" if event.replica is None else str(event.replica)
        return f"{pad(f'{event.t - self.start:.1f}s', 8, right=True)} {pad(who, 3, right=True)}  {clean(words)}"

    def _words(self, event: Event) -> str | None:
        kind, data = event.kind, event.data
        if kind is Kind.RANK_DONE and not self._verbose:
            return None
        if kind is Kind.COMMIT:
            return self._commit(event)
        if kind is Kind.COMMITS:
            failed = (_not_committed(replicas, told) for replicas, told in of_record(event) if not told.committed)
            return "; ".join(failed)
        if kind is Kind.QUORUM:
            return self._quorum_words(data)
        if kind is Kind.PROGRESS:
            return self._progress(event)
        return _WORDS[kind](data) if kind in _WORDS else None

    def _commit(self, event: Event) -> str | None:
        data = event.data
        step, again = data.get("step", "?"), data.get("again") is True
        if not data.get("committed"):
            # Not yet lost: the same work may be tried again. Of the further tries only the one that succeeds is news.
            return None if again else f"step {step} was not committed ({plural(_count(data, 'lost'), 'training step')})"
        key = (event.replica, data.get("attempt"))
        first = key not in self._committed
        self._committed.add(key)
        if again:
            return f"step {step} was committed at another try: nothing is lost"
        if not first:
            return None
        return f"committed step {step}, the first of attempt {data.get('attempt', '?')}"

    def _quorum_words(self, data: Data) -> str | None:
        if data.get("quorum_id") == self._quorum:
            return None
        self._quorum = data.get("quorum_id")
        return f"quorum {self._quorum} at step {data.get('step', '?')}"

    def _progress(self, event: Event) -> str | None:
        replica = -1 if event.replica is None else event.replica
        if event.t - self._told.get(replica, float("-inf")) < PROGRESS_SECONDS:
            return None
        self._told[replica] = event.t
        loss = event.data.get("loss")
        tail = f", loss {loss:.4f}" if isinstance(loss, int | float) else ""
        return f"training step {event.data.get('step', '?')}{tail}"


def _not_committed(replicas: Sequence[int], told: Commits) -> str:
    whose = f"replica {replicas[0]}" if len(replicas) == 1 else f"{len(replicas)} replicas"
    lost = plural(told.lost, "training step")
    return f"step {told.last} was not committed by {whose} ({lost} each)" + (f": {told.error}" if told.error else "")


def _count(data: Data, name: str) -> int:
    value = data.get(name)
    return value if isinstance(value, int) else 0


def _run_started(data: Data) -> str:
    replicas = data.get("replicas")
    groups = replicas if isinstance(replicas, list) else []
    hosts = sum(len(group) for group in groups if isinstance(group, list))
    job = f" in job {data['job_id']}" if data.get("job_id") else ""
    size = f"{plural(len(groups), 'replica')} on {plural(hosts, 'host')}"
    return f"run {data.get('name', '')}{job} started: {size}"


def _head_started(data: Data) -> str | None:
    if not data.get("silence"):
        return None
    silence = short(data["silence"]) if isinstance(data["silence"], int | float) else "some time"
    return f"the head on {data.get('before', '?')} was not heard for {silence}: {data.get('host', '?')} takes over"


def _controller(data: Data) -> str | None:
    return f"the controller was started again on {data.get('host', '?')}" if data.get("adopted") else None


def _step_launched(data: Data) -> str:
    hosts = data.get("hosts")
    where = f" on {hostlist(hosts)}" if isinstance(hosts, list) and hosts else ""
    return f"step {data.get('step', '?')} launched{where}"


def _ranks_started(data: Data) -> str:
    where = f", restarted {data['rung']}" if data.get("rung") else ""
    return f"attempt {data.get('attempt', '?')}: {plural(_count(data, 'ranks'), 'rank')} started{where}"


def _rank_failed(data: Data) -> str:
    where = f" on {data['host']}" if data.get("host") else ""
    where += f", GPU {data['gpu']}" if data.get("gpu") else ""
    asked = " (injected)" if data.get("injected") else ""
    return f"{data.get('what', 'a rank failed')}{where}{asked}"


def _step_exited(data: Data) -> str:
    code = data.get("code")
    why = f": {data['what']}" if code == EXIT_LAUNCH and data.get("what") else ""
    return f"step {data.get('step', '?')} ended" + ("" if code in (0, None) else f" with exit code {code}{why}")


def _injected(data: Data) -> str:
    if data.get("error"):
        return f"inject {data.get('kind', '')}: {data['error']}"
    kind = str(data.get("kind", ""))
    fault = FAULTS.get(kind.partition(":")[0])
    if fault is None or fault.target is Target.RANK:
        return f"injected {kind} into rank {data.get('rank', '?')}"
    return f"injected {kind}: {fault.what}"


SOURCES = {"live": "live memory", "snapshot": "a snapshot in memory",
           "neighbour": "a neighbour's memory", "peer": "a peer", "disk": "disk",
           "none": "nowhere: it began again at its first step, and loaded no checkpoint"}  # fmt: skip


def state_words(data: Data) -> str:
    """Where a restarted replica has its state from; `source` and `source_step` of a phase."""
    source = str(data.get("source") or "peer")
    step = data.get("source_step")
    return SOURCES.get(source, source) + (f" (step {step})" if isinstance(step, int) else "")


def _progressed(data: Data) -> str:
    state = f", with its state from {state_words(data)}" if data.get("source") else ""
    return f"attempt {data.get('attempt', '?')} trains{state}"


def _keeper(data: Data) -> str | None:
    if data.get("what") == "started":
        return None
    hosts = data.get("hosts")
    where = f" on {hostlist(hosts)}" if isinstance(hosts, list) and hosts else ""
    return f"the keeper{where} {data.get('what', '?')}: {data.get('why', NO_REASON)}"


def _run_ended(data: Data) -> str:
    code = data.get("code")
    meaning = exit_meaning(code) if isinstance(code, int) else "unknown"
    return f"run ended with exit code {code} ({meaning}): {data.get('why', '')}"


def _time_of_day(t: Any) -> str:
    return time.strftime("%H:%M:%S", time.localtime(t)) if isinstance(t, int | float) else "?"


def _save_ended(data: Data) -> str:
    if not data.get("complete"):
        return f"nothing complete was saved: {data.get('why', NO_REASON)}"
    where = f" in {data['path']}" if data.get("path") else ""
    return f"step {data.get('step', '?')} is saved{where}, {data.get('why', '')}"


def _checkpoint_ended(data: Data) -> str | None:
    what = f"{'final ' if data.get('final') else ''}checkpoint of step {data.get('step', '?')}"
    if data.get("requested") and not data.get("final"):
        return None  # the end of the request says it
    if data.get("complete"):
        return f"{what} written" + (f" to {data['path']}" if data.get("path") else "")
    return f"{what} failed: {data['error']}" if data.get("error") else None


_WORDS: dict[Kind, Callable[[Data], str | None]] = {
    Kind.RUN_STARTED: _run_started,
    Kind.HEAD_STARTED: _head_started,
    Kind.CONTROLLER_STARTED: _controller,
    Kind.ADOPTED: lambda data: f"{plural(_count(data, 'agents'), 'agent')} reported to the new controller",
    Kind.STEP_LAUNCHED: _step_launched,
    Kind.RANKS_STARTED: _ranks_started,
    Kind.PHASE: lambda data: f"healed from {state_words(data)}" if data.get("phase") == "healed" else None,
    Kind.PROGRESSED: _progressed,
    Kind.TORCHFT_ERROR: lambda data: f"rank {data.get('rank', '?')}: torchft reports {data.get('error', '?')}",
    Kind.RANK_FAILED: _rank_failed,
    Kind.RANK_DONE: lambda data: f"rank {data.get('rank', '?')} ended well",
    Kind.AGENT_LOST: lambda data: f"the agent on {data.get('host', '?')} is lost: {data.get('what', NO_REASON)}",
    Kind.AGENT_UNREACHABLE: lambda data: f"{data.get('host', '?')} is unreachable",
    Kind.AGENT_RECONNECTED: lambda data: f"{data.get('host', '?')} has reconnected and keeps its ranks",
    Kind.HOST_REMOVED: lambda data: f"Slurm has removed {data.get('host', '?')} from the job",
    Kind.QUORUM_LOWERED: lambda _: "the remaining replicas may form a quorum in order to save",
    Kind.STEP_ENDING: lambda data: f"its step is being ended: {data.get('why', NO_REASON)}",
    Kind.STEP_EXITED: _step_exited,
    Kind.HOST_REPLACED: lambda data: f"the spare {data.get('spare', '?')} takes the place of {data.get('bad', '?')}",
    Kind.PARKED: lambda data: f"it waits for {hostlist(data.get('hosts', []))}: {data.get('why', '')}",
    Kind.DELAYED: lambda data: f"its repair waits until {_time_of_day(data.get('until'))}: {data.get('why', '')}",
    Kind.HOST_UNFIT: lambda data: f"{data.get('host', '?')} failed its check: {data.get('what', '?')}",
    Kind.HOST_FIT: lambda data: f"{data.get('host', '?')} passes its check again",
    Kind.HOST_SLOW: lambda data: str(data.get("what", "")),
    Kind.HOST_STEADY: lambda data: f"{data.get('host', '?')} is as fast as its peers again",
    Kind.STOP_REQUESTED: lambda data: f"the run is being stopped: {data.get('why', NO_REASON)}",
    Kind.SAVE_REQUESTED: lambda data: f"the ranks are asked to save: {data.get('why', NO_REASON)}",
    Kind.SAVE_ENDED: _save_ended,
    Kind.CHECKPOINT_ENDED: _checkpoint_ended,
    Kind.INJECTED: _injected,
    Kind.KEEPER: _keeper,
    Kind.SEPARATE: lambda data: separate_words(_count(data, "replicas"), _count(data, "hosts")),
    Kind.WEIGHTS: lambda data: str(data.get("what", "")),
    Kind.NOTE: lambda data: str(data.get("text", "")),
    Kind.RUN_ENDED: _run_ended,
}


def unfit_lines(unfit: Mapping[str, str]) -> list[str]:
    """Nothing, or a block about hosts that are unfit as far as the run knows. The command that drains one is shown and
    never run: only administrators may."""
    shown = ["", "unfit hosts; tell your administrators, who may want to drain them:"] if unfit else []
    for host, what in sorted(unfit.items()):
        reason = shlex.quote(clean(f"slurm-ft: {what}"))  # an administrator sees whose finding it is
        shown += [f"  {clean(f'{host}: {what}')}", f"      scontrol update NodeName={host} State=DRAIN Reason={reason}"]
    return shown
