"""`slurm-ft top`: a run on the whole terminal, drawn by textual.

`Watch` reads the run folder in a thread of its own and hands out a `View`, so the screen answers however slow a file
system is. What comes from files is shown as `rich` text or cleaned: neither markup nor control characters in it count.
"""

from __future__ import annotations

import contextlib
import io
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.coordinate import Coordinate
from textual.screen import Screen
from textual.widgets import DataTable, Footer, Log, Static

from slurm_ft.core import events
from slurm_ft.core.commits import of_record
from slurm_ft.core.events import Event, Kind, happened, number, whole
from slurm_ft.errors import RunFolderError, SlurmFTError
from slurm_ft.observe import explain, ledger, logs, requests, runs, status, text
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.ledger import OUTCOMES, Incident
from slurm_ft.observe.status import Snapshot
from slurm_ft.paths import RunPaths, read_json
from slurm_ft.slurm.client import JobView, SlurmClient, cluster_of

LOOK_SECONDS = 1.0
LOOK_SHARE = 10
"""A look that is much work, in a large run, is followed by a pause of so many times that."""
ASK_SECONDS = 60.0
"""Between two questions to Slurm."""
RATE_SECONDS = 60
KEPT = 5000
SHOWN_INCIDENTS = 4

# --- what is read --------------------------------------------------------------------------------------------------


class Trend:
    """Steps and tokens by second, and losses by step: of what a log ends with, and of what comes."""

    def __init__(self) -> None:
        self.steps: dict[int, float] = {}
        self.tokens: dict[int, float] = {}
        self._losses: dict[int, tuple[float, int]] = {}
        self._known: dict[int, int] = {}
        self._sum = 0

    @property
    def losses(self) -> tuple[tuple[int, float], ...]:
        """The mean of each step."""
        return tuple((step, total / count) for step, (total, count) in sorted(self._losses.items()))

    def take(self, news: Iterable[Event]) -> None:
        for event in news:
            for replicas, t, step, loss, tokens in _told(event):
                self.add(t, step, loss, dict.fromkeys(replicas, tokens))

    def add(self, t: float, step: int | None, loss: float | None, tokens: Mapping[int, int | None]) -> None:
        """What these replicas had reached at a time."""
        second = int(t)
        if step is not None:
            self.steps[second] = max(step, self.steps.get(second, 0))
            if loss is not None and math.isfinite(loss):
                total, count = self._losses.get(step, (0.0, 0))
                self._losses[step] = total + loss, count + 1
        known = {replica: count for replica, count in tokens.items() if count is not None}
        self._sum += sum(max(0, count - self._known.get(replica, count)) for replica, count in known.items())
        self._known |= known
        if known:
            self.tokens[second] = self._sum
        for series in (self.steps, self.tokens, self._losses):
            if len(series) > KEPT:
                del series[next(iter(series))]


def _told(event: Event) -> Iterator[tuple[tuple[int, ...], float, int | None, float | None, int | None]]:
    """Replicas, time, training step, loss and tokens."""
    data = event.data
    if event.kind is Kind.COMMITS:
        for replicas, told in of_record(event):
            first, last = told.train or (None, None)
            yield replicas, told.began, first, None, None
            yield replicas, told.ended, last, told.loss, told.tokens
    elif event.kind in (Kind.COMMIT, Kind.PROGRESS) and event.replica is not None:
        step = whole(data, "train_step" if event.kind is Kind.COMMIT else "step")
        yield (event.replica,), happened(event), step, number(data, "loss"), whole(data, "tokens")


def rate(points: Mapping[int, float]) -> float | None:
    """How much more there was a second, of late; None where too little is known."""
    newest = max(points, default=0)
    first = min((second for second in points if second >= newest - RATE_SECONDS), default=newest)
    return max(0.0, points[newest] - points[first]) / (newest - first) if newest > first else None


@dataclass(frozen=True)
class View:
    """All that the screen shows, as it was at one moment."""

    now: float
    snapshot: Snapshot
    alive: bool | None = None
    time_left: float | None = None
    goodput: float | None = None
    steps_a_second: float | None = None
    tokens_a_second: float | None = None
    losses: tuple[tuple[int, float], ...] = ()
    incidents: tuple[Incident, ...] = ()
    notes: tuple[str, ...] = ()


class Watch:
    """Reads on in a run folder. One thread at a time."""

    def __init__(self, paths: RunPaths, now: Callable[[], float] = time.time) -> None:
        self.paths, self._now = paths, now
        self._policy, _ = runs.policy_of(paths)
        self._trend = Trend()
        self._log: events.Follower | None = None
        self._asked, self._ends, self._queue = -math.inf, math.inf, ""
        self._lock = threading.Lock()

    def look(self) -> View:
        with self._lock:
            now = self._now()
            self._read_on()
            snapshot = self._snapshot(now)
            alive = runs.is_alive(self.paths, snapshot, now)
            self._ask_slurm(snapshot, now)
            late = runs.late_news(self.paths, snapshot, now, alive)
            return View(
                now=now,
                snapshot=snapshot,
                alive=alive,
                time_left=self._ends - now if snapshot.ended is None and self._ends < math.inf else None,
                goodput=measure(self._ledger).percent,
                steps_a_second=rate(self._trend.steps),
                tokens_a_second=rate(self._trend.tokens),
                losses=self._trend.losses,
                incidents=tuple(self._ledger.incidents.all[-SHOWN_INCIDENTS:]),
                notes=tuple(filter(None, (self._queue, late, *snapshot.problems))),
            )

    def _read_on(self) -> None:
        if self._log is None:
            self._ledger, self._log = ledger.read(self.paths)
            self._trend.take(events.before(self.paths.events, self._log.position))
        news = self._log.news()
        self._ledger.take(news)
        self._trend.take(news)

    def _snapshot(self, now: float) -> Snapshot:
        """What the events lead to, with the figures of `state.json`: while all goes well an event comes each minute."""
        found = status.from_ledger(self._ledger, now, self._policy)
        with contextlib.suppress(RunFolderError):
            newest = status.from_state(read_json(self.paths.state))
            found = status.with_measured(found, newest)
            if newest.t is not None and newest.ended is None:
                at_newest = [row.loss for row in newest.replicas if row.loss is not None and row.step == newest.step]
                loss = sum(at_newest) / len(at_newest) if at_newest else None
                self._trend.add(newest.t, newest.step, loss, {row.id: row.tokens for row in newest.replicas})
        return explain.with_waiting(runs.named_by_spec(found, self.paths), self.paths)

    def _ask_slurm(self, snapshot: Snapshot, now: float) -> None:
        """For how long the job has time, or why it waits."""
        if snapshot.ended is not None or now - self._asked < ASK_SECONDS:
            return
        self._asked, self._queue = now, ""
        if snapshot.started is None:
            self._queue = requests.in_queue(self.paths, snapshot)
        elif job := requests.job_of(self.paths, snapshot):
            answer = SlurmClient(cluster=cluster_of(os.environ)).job(job)
            if isinstance(answer, JobView) and isinstance(answer.time_left, int):
                self._ends = now + answer.time_left

    def explain(self, replica: int) -> list[str]:
        """What `slurm-ft explain` says of a replica."""
        with self._lock:
            now = self._now()
            snapshot = self._snapshot(now)
            alive = runs.is_alive(self.paths, snapshot, now)
            one = status.select(snapshot, str(replica))
            explained = explain.explain(one, self._ledger, now, self._policy, alive)
            return explain.lines(explained, one, self._policy, alive)


# --- stacks --------------------------------------------------------------------------------------------------------

NO_STACKS = (
    "None of its ranks has written any. They do so when slurm-ft finds that they",
    "hang, and when Python itself crashes.",
    "",
    "What a rank does at this moment, on its host: py-spy dump --pid PID",
)
STACK_BEGINS = re.compile(r"(Current thread|Thread) (0x)?[0-9a-f]+ .*|Process \d+: .*|Python v\d.*")
"""A thread's or a process's head, as Python's faulthandler and py-spy write it."""
LOOKED_AT = 1 << 20


def newest_stacks(paths: RunPaths, replica: int) -> list[str]:
    """What the ranks of a replica have last written of their stacks, each with the name of its log; [] where none has.
    Ranks do so when they are found to hang, and when Python itself crashes."""
    found: dict[int, list[str]] = {}
    for log in reversed([log for log in logs.available(paths) if log.replica == replica]):
        if log.rank not in found and (lines := last_stacks(_tail(log))):
            found[log.rank] = [f"rank {log.rank}, attempt {log.attempt}:", *lines, ""]
    return [line for rank in sorted(found) for line in found[rank]]


def _tail(log: logs.Log) -> list[str]:
    with contextlib.suppress(OSError), log.path.open("rb") as file:
        file.seek(max(0, file.seek(0, 2) - LOOKED_AT))
        return file.read().decode(errors="replace").splitlines()
    return []


def last_stacks(lines: Sequence[str]) -> list[str]:
    """The last block of stacks in these lines."""
    last, block = list[str](), list[str]()
    for line in lines:
        if STACK_BEGINS.fullmatch(line) or (block and (not line or line.startswith("  "))):
            block.append(line)
        elif block:
            last, block = block, []
    return block or last


# --- words ---------------------------------------------------------------------------------------------------------

BARS = "▁▂▃▄▅▆▇█"
COLOURS = {"good": "green", "warn": "yellow", "bad": "red"}
ESCAPES = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)?|[@-Z\\-_])")


def plain(line: str) -> str:
    """A log's line without colours, as it stands after a progress bar has written over itself."""
    return text.clean(ESCAPES.sub("", line).rstrip("\r\n").rpartition("\r")[2].expandtabs())


def sparkline(points: Sequence[tuple[int, float]], cells: int) -> str:
    """These values over their steps, in so many cells; a blank where there is none."""
    if not points or cells < 1:
        return ""
    first, last = min(points)[0], max(points)[0]
    buckets: list[list[float]] = [[] for _ in range(min(cells, last - first + 1))]
    for step, value in points:
        buckets[(step - first) * len(buckets) // (last - first + 1)].append(value)
    means = [sum(bucket) / len(bucket) if bucket else None for bucket in buckets]
    known = [mean for mean in means if mean is not None]
    low, high = min(known), max(known)
    scale = (len(BARS) - 1) / (high - low) if high > low else 0.0
    return "".join(" " if mean is None else BARS[round((mean - low) * scale)] for mean in means)


def count(value: float) -> str:
    """`950`, `12.3k`, `4.5M`."""
    for size, unit in ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:.1f}{unit}"
    return f"{value:.0f}"


def figures(view: View) -> str:
    """The line below the headline; what is not known is left out."""
    snapshot, speed = view.snapshot, view.steps_a_second
    found = [] if view.goodput is None else [f"goodput {view.goodput:.1f} %"]
    found += [] if snapshot.step is None else [f"step {snapshot.step}"]
    if speed:
        found.append(f"{speed:.1f} steps/s" if speed >= 1 else f"{1 / speed:.1f} s/step")
    found += [f"{count(view.tokens_a_second)} tokens/s"] if view.tokens_a_second else []
    found += [] if view.time_left is None else [f"time left {text.elapsed(view.time_left)}"]
    return "   ".join(found)


def loss_line(view: View, cells: int) -> str:
    if not view.losses:
        return ""
    newest = f" {view.losses[-1][1]:.4f}"
    return f"loss {sparkline(view.losses, cells - 5 - len(newest))}{newest}"


def below(view: View) -> list[str]:
    """What stands below the replicas: what their owner must know, and the last incidents."""
    return [*map(text.clean, view.notes), *(incident_line(one, view.now) for one in reversed(view.incidents))]


def styled(column: str, cell: str, cells: int) -> Text:
    """A cell of the table, cut to so many cells."""
    style = COLOURS[status.colour(cell)] if column == "STATE" else ""
    return Text(text.fit(text.clean(cell), cells), style, justify="right" if column in status.RIGHT else "left")


def incident_line(incident: Incident, now: float) -> str:
    where = f" on {incident.host}" if incident.host else ""
    asked = " (injected)" if incident.injected else ""
    end = incident.repaired_after
    after = f" {incident.rung}, trains after {text.short(end)}" if incident.rung and end is not None else ""
    outcome = after or f" {OUTCOMES[incident.outcome]}"
    return text.clean(
        f"{text.elapsed(now - incident.failed)} ago  {incident.label} {incident.cause}{where}{asked}:{outcome}"
    )


# --- the screen ----------------------------------------------------------------------------------------------------

COLUMNS = ("REPLICA", "STATE", "HOSTS", "STEP", "RESTARTS", "LOSS", "REASON")
WIDEST_HOSTS = 16
FOLLOWED_LINES = 200
EXPLAINED = 4
"""Columns by which what follows on a long line is indented."""


def beside(work: Callable[[], None]) -> None:
    """Do this in a thread that nobody waits for, whatever file system it hangs on."""
    threading.Thread(target=work, daemon=True).start()


class Detail(Screen[None]):
    """Text about one replica over the whole screen. `fill` runs in a thread and writes it, until `left` is set."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,q", "back", "back", key_display="q")]

    def __init__(self, title: str, fill: Callable[[Detail], None]) -> None:
        super().__init__()
        self._words, self._fill, self.left = title, fill, threading.Event()

    def compose(self) -> ComposeResult:
        yield Static(Text(self._words, no_wrap=True), classes="title")
        yield Log(max_lines=KEPT)
        yield Footer()

    def on_mount(self) -> None:
        self.query_one(Log).focus()
        beside(self._work)

    def _work(self) -> None:
        try:
            self._fill(self)
        except (OSError, SlurmFTError) as error:
            self.tell([str(error)])

    def on_unmount(self) -> None:
        self.left.set()

    def action_back(self) -> None:
        self.dismiss()

    def tell(self, lines: Sequence[str], to_end: bool = False) -> None:
        """Add lines, from the thread."""
        if lines and not self.left.is_set():
            told = [plain(line) or " " for line in lines]  # textual leaves out empty ones
            self.call_later(self.query_one(Log).write_lines, told, to_end)


class Lines(io.BytesIO):
    """Takes what `logs.follow` writes, and tells it to a screen when a look is over."""

    def __init__(self, screen: Detail) -> None:
        super().__init__()
        self._screen = screen

    def flush(self) -> None:
        self._screen.tell(self.getvalue().decode(errors="replace").split("\n")[:-1][-KEPT:], to_end=True)
        self.seek(0)
        self.truncate()


class Replicas(DataTable[Text]):
    """The table, whose keys the footer names."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up", "cursor_up", "replica", key_display="↑↓"),
        Binding("down", "cursor_down", show=False),
    ]


class Top(App[None]):
    """The run, its replicas and its last incidents."""

    ENABLE_COMMAND_PALETTE = False
    CSS = """
    Static { height: auto; }
    .title { text-style: bold; }
    DataTable { height: 1fr; scrollbar-size-vertical: 1; overflow-x: hidden; }
    DataTable > .datatable--header, DataTable:ansi > .datatable--header { text-style: bold; background: ansi_default; }
    DataTable > .datatable--cursor, DataTable:focus > .datatable--cursor { text-style: reverse; }
    Log { height: 1fr; scrollbar-size: 1 1; overflow: auto; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("l", "log", "log"),
        Binding("e", "explain", "explain"),
        Binding("s", "stacks", "stacks"),
        Binding("q,ctrl+c", "quit", "quit", key_display="q"),
    ]

    def __init__(self, watch: Watch) -> None:
        super().__init__(ansi_color=True)  # the terminal's own colours, or none with NO_COLOR
        self.theme = "ansi-dark"
        self._watch, self._left = watch, threading.Event()
        self._rows: list[tuple[str, ...]] = []
        self._widths: list[int] = []

    def compose(self) -> ComposeResult:
        yield Static("reading the run", id="headline", classes="title", markup=False)
        yield Static(id="figures", markup=False)
        yield Static(id="loss", markup=False)
        yield Replicas(cursor_type="row")
        yield Static(id="incidents", markup=False)
        yield Footer()

    def on_mount(self) -> None:
        self.query_one(Replicas).focus()
        beside(self._read)

    def on_unmount(self) -> None:
        self._left.set()

    def _read(self) -> None:
        pause = 0.0
        while not self._left.wait(pause):
            worked = time.thread_time()
            try:
                self.call_later(self.show, self._watch.look())
            except (OSError, SlurmFTError) as error:
                self.call_later(self._fail, text.clean(f"the run cannot be read: {error}"))
            pause = max(LOOK_SECONDS, LOOK_SHARE * (time.thread_time() - worked))

    def _fail(self, words: str) -> None:
        if self.is_running:
            self.screen_stack[0].query_one("#headline", Static).update(Text(words))

    def show(self, view: View) -> None:
        """Draw what is new."""
        if not self.is_running:  # An update can arrive after quitting has removed the widgets.
            return
        cells = self.size.width
        state = view.snapshot.state(view.alive)
        top = Text(text.fit(status.headline(view.snapshot, view.now, view.alive), cells))
        top.highlight_words([state], COLOURS[status.colour(state)])
        lines = {
            "headline": top,
            "figures": Text(text.fit(figures(view), cells)),
            "loss": Text(loss_line(view, cells)),
            "incidents": Text("\n".join(text.fit(line, cells) for line in below(view)), no_wrap=True),
        }
        for name, line in lines.items():
            found = self.screen_stack[0].query_one(f"#{name}", Static)
            found.display = bool(line)
            found.update(line)
        self._show_rows(view)

    def _show_rows(self, view: View) -> None:
        """Write the cells that differ: of 512 replicas few do."""
        table = self.screen_stack[0].query_one(Replicas)
        rows = [tuple(text.cells(COLUMNS, status.values(row))) for row in view.snapshot.replicas]
        widths = self._column_widths(rows)
        if len(rows) != len(self._rows) or widths != self._widths:
            chosen = table.cursor_row
            table.clear(columns=True)
            for name, width in zip(COLUMNS, widths, strict=True):
                table.add_column(Text(name), width=width)
            table.add_rows([Text() for _ in COLUMNS] for _ in rows)
            table.move_cursor(row=chosen)
            self._rows, self._widths = [("",) * len(COLUMNS)] * len(rows), widths
        for place, (row, before) in enumerate(zip(rows, self._rows, strict=True)):
            for column, cell in enumerate(row):
                if cell != before[column]:
                    shown = styled(COLUMNS[column], cell, widths[column])
                    table.update_cell_at(Coordinate(place, column), shown)
        self._rows = rows

    def _column_widths(self, rows: Sequence[tuple[str, ...]]) -> list[int]:
        """None ever shrinks, and the last one has what is left."""
        *found, _ = (max(map(text.width, column)) for column in zip(COLUMNS, *rows, strict=True))
        found[COLUMNS.index("HOSTS")] = min(found[COLUMNS.index("HOSTS")], WIDEST_HOSTS)
        found = [max(pair) for pair in zip(found, self._widths or found, strict=False)]
        return [*found, max(len(COLUMNS[-1]), self.size.width - sum(found) - 2 * len(COLUMNS) - 1)]

    # -- keys

    def _replica(self) -> int | None:
        """The number of the chosen one."""
        row = self.screen_stack[0].query_one(Replicas).cursor_row
        return int(self._rows[row][0]) if 0 <= row < len(self._rows) else None

    def _open(self, title: str, fill: Callable[[Detail, int], None]) -> None:
        replica = self._replica()
        if replica is not None:
            if isinstance(self.screen, Detail):
                self.pop_screen()
            self.push_screen(Detail(f"{title} of replica {replica}", lambda screen: fill(screen, replica)))

    def action_log(self) -> None:
        self._open("log", self._follow)

    def _follow(self, screen: Detail, replica: int) -> None:
        def pause(_: float) -> None:
            screen.left.wait(LOOK_SECONDS)

        ranks = {log.rank for log in logs.available(self._watch.paths) if log.replica == replica}
        if not ranks:
            screen.tell(["no rank of it has started yet"])
        target = logs.LogTarget(frozenset({replica}), rank=0 if ranks <= {0} else None)
        logs.follow(
            self._watch.paths,
            target,
            Lines(screen),
            screen.left.is_set,
            lines=FOLLOWED_LINES,
            wait=pause,
            say=lambda words: screen.tell([f"-- {words}"]),
        )

    def action_explain(self) -> None:
        self._open("explanation", self._explain)

    def _explain(self, screen: Detail, replica: int) -> None:
        lines = (text.wrap(line, self.size.width - 2, EXPLAINED) for line in self._watch.explain(replica))
        screen.tell([part for wrapped in lines for part in wrapped])

    def action_stacks(self) -> None:
        self._open("newest stacks", self._tell_stacks)

    def _tell_stacks(self, screen: Detail, replica: int) -> None:
        screen.tell(newest_stacks(self._watch.paths, replica) or NO_STACKS)
