"""`slurm-ft top`: a full-screen terminal view of a run, built on textual.

The run folder is read in a background thread, so the screen stays responsive on a slow file system. Markup and control
characters in text from files are never interpreted.
"""

from __future__ import annotations

import io
import re
import threading
import time
from collections.abc import Callable, Sequence
from typing import ClassVar

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.coordinate import Coordinate
from textual.screen import Screen
from textual.widgets import DataTable, Footer, Log, Static

from slurm_ft.errors import SlurmFTError
from slurm_ft.observe import logs, status, text, training
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.logs import NO_STACKS, newest_stacks
from slurm_ft.observe.render.top_data import MAX_HISTORY, View, Watch

REFRESH_SECONDS = 1.0
PAUSE_FACTOR = 10
"""After a refresh, wait this many times its CPU time, to limit CPU use on large runs."""


BARS = "▁▂▃▄▅▆▇█"
COLORS = {"good": "green", "warn": "yellow", "bad": "red"}
ESCAPES = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)?|[@-Z\\-_])")


def plain(line: str) -> str:
    """Strips escape sequences from a log line, and the text that a progress bar overwrote."""
    return text.clean(ESCAPES.sub("", line).rstrip("\r\n").rpartition("\r")[2].expandtabs())


def sparkline(points: Sequence[tuple[int, float]], cells: int) -> str:
    """Draws (training step, value) points in at most `cells` characters, with spaces where data is missing."""
    if not points or cells < 1:
        return ""
    first = min(points)[0]
    last = max(points)[0]
    buckets: list[list[float]] = [[] for _ in range(min(cells, last - first + 1))]
    for step, value in points:
        buckets[(step - first) * len(buckets) // (last - first + 1)].append(value)
    means = [sum(bucket) / len(bucket) if bucket else None for bucket in buckets]
    known = [mean for mean in means if mean is not None]
    low = min(known)
    high = max(known)
    scale = (len(BARS) - 1) / (high - low) if high > low else 0.0
    return "".join(" " if mean is None else BARS[round((mean - low) * scale)] for mean in means)


def count(value: float) -> str:
    """Abbreviates a number: `950`, `12.3k`, `4.5M`."""
    for size, unit in ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:.1f}{unit}"
    return f"{value:.0f}"


def stats_line(view: View) -> str:
    """Returns the line with goodput, throughput and the job's remaining time. Unknown values are omitted."""
    speed = view.steps_per_second
    parts = [] if view.goodput is None else [f"goodput {view.goodput:.1f} %"]
    if speed:
        parts.append(f"{speed:.1f} steps/s" if speed >= 1 else f"{1 / speed:.1f} s/step")
    parts += [f"{count(view.tokens_per_second)} tokens/s"] if view.tokens_per_second else []
    parts += [] if view.time_left is None else [f"{text.elapsed(view.time_left)} left"]
    return "  ".join(parts)


def loss_line(view: View, cells: int) -> str:
    if not view.losses:
        return ""
    newest = f" {text.loss_text(view.losses[-1][1])}"
    return f"loss {sparkline(view.losses, cells - 5 - len(newest))}{newest}"


def footer_lines(view: View) -> list[str]:
    """Returns the warnings and recent incidents to show below the table."""
    return [*map(text.clean, view.notes), *(incident_line(incident, view.now) for incident in reversed(view.incidents))]


def styled(column: str, cell: str, cells: int) -> Text:
    """Returns a table cell, colored and truncated to a width of `cells`."""
    style = COLORS[status.color(cell)] if column == "STATE" else ""
    return Text(text.fit(text.clean(cell), cells), style, justify="right" if column in status.RIGHT else "left")


def incident_line(incident: Incident, now: float) -> str:
    where = f" on {incident.host}" if incident.host else ""
    injected = " (injected)" if incident.injected else ""
    end = incident.recovery_seconds
    after = (
        f" recovered {incident.restart_description} in {text.short(end)}"
        if incident.restart_level and end is not None
        else ""
    )
    outcome = after or f" {incident.outcome_description}"
    return text.clean(
        f"{text.elapsed(now - incident.failed)} ago  "
        f"{incident.label} {incident.cause_description}{where}{injected}:{outcome}"
    )


COLUMNS = ("REPLICA", "STATE", "HOSTS", "TRAIN_STEP", "RESTARTS", "LOSS", "REASON")
SHORT_HEADINGS = {"TRAIN_STEP": "STEP"}
"""They leave more of a narrow terminal to the last column."""
MAX_HOSTS_WIDTH = 16
FOLLOWED_LINES = 200
WRAP_INDENT = 4
"""Indentation of wrapped lines in the explanation."""


def run_in_background(work: Callable[[], None]) -> None:
    """Runs `work` in a daemon thread, so that a hung file system cannot block quitting."""
    threading.Thread(target=work, daemon=True).start()


class Detail(Screen[None]):
    """Full-screen text about one replica. `fill` produces the text in a thread and must return once `dismissed` is
    set."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,q", "back", "back", key_display="q")]

    def __init__(self, title: str, fill: Callable[[Detail], None]) -> None:
        super().__init__()
        self._heading = title
        self._fill = fill
        self.dismissed = threading.Event()

    def compose(self) -> ComposeResult:
        yield Static(Text(self._heading, no_wrap=True), classes="title")
        yield Log(max_lines=MAX_HISTORY)
        yield Footer()

    def on_mount(self) -> None:
        self.query_one(Log).focus()
        run_in_background(self._work)

    def _work(self) -> None:
        try:
            self._fill(self)
        except (OSError, SlurmFTError) as error:
            self.append_lines([str(error)])

    def on_unmount(self) -> None:
        self.dismissed.set()

    def action_back(self) -> None:
        self.dismiss()

    def append_lines(self, lines: Sequence[str], to_end: bool = False) -> None:
        """Appends lines to the screen. Called from the background thread."""
        if lines and not self.dismissed.is_set():
            cleaned = [plain(line) or " " for line in lines]  # textual drops empty lines
            self.call_later(self.query_one(Log).write_lines, cleaned, to_end)


class Lines(io.BytesIO):
    """Buffers the output of `logs.follow` and appends it to a screen on each flush."""

    def __init__(self, screen: Detail) -> None:
        super().__init__()
        self._screen = screen

    def flush(self) -> None:
        self._screen.append_lines(self.getvalue().decode(errors="replace").split("\n")[:-1][-MAX_HISTORY:], to_end=True)
        self.seek(0)
        self.truncate()


class Replicas(DataTable[Text]):
    """The replica table. Redefines the arrow keys so that the footer shows them."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up", "cursor_up", "replica", key_display="↑↓"),
        Binding("down", "cursor_down", show=False),
    ]


class Top(App[None]):
    """The main screen: run summary, replica table and recent incidents."""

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
        super().__init__(ansi_color=True)  # the terminal's own colors, or none with NO_COLOR
        # Spack and EasyBuild have textual 5.3, where the theme has its older name.
        self.theme = "ansi-dark" if "ansi-dark" in self.available_themes else "textual-ansi"
        self._watch = watch
        self._quitting = threading.Event()
        self._rows: list[tuple[str, ...]] = []
        self._widths: list[int] = []

    def compose(self) -> ComposeResult:
        yield Static("reading the run", id="headline", classes="title", markup=False)
        yield Static(id="training", markup=False)
        yield Static(id="figures", markup=False)
        yield Static(id="loss", markup=False)
        yield Replicas(cursor_type="row")
        yield Static(id="incidents", markup=False)
        yield Footer()

    def on_mount(self) -> None:
        self.query_one(Replicas).focus()
        run_in_background(self._read)

    def on_unmount(self) -> None:
        self._quitting.set()

    def _read(self) -> None:
        pause = 0.0
        while not self._quitting.wait(pause):
            cpu_start = time.thread_time()
            try:
                self.call_later(self.show, self._watch.poll())
            except (OSError, SlurmFTError) as error:
                self.call_later(self._fail, text.clean(f"cannot read the run: {error}"))
            pause = max(REFRESH_SECONDS, PAUSE_FACTOR * (time.thread_time() - cpu_start))

    def _fail(self, message: str) -> None:
        if self.is_running:
            self.screen_stack[0].query_one("#headline", Static).update(Text(message))

    def show(self, view: View) -> None:
        """Updates the widgets from `view`."""
        if not self.is_running:  # An update can arrive after quitting has removed the widgets.
            return
        cells = self.size.width
        state = status.shown_state(view.status, view.alive)
        top = Text(text.fit(status.headline(view.status, view.now, view.alive), cells))
        top.highlight_words([state], COLORS[status.color(state)])
        lines = {
            "headline": top,
            "training": Text("\n".join(text.wrap_all(training.lines(view.training), cells))),
            "figures": Text(text.fit(stats_line(view), cells)),
            "loss": Text(loss_line(view, cells)),
            "incidents": Text("\n".join(text.fit(line, cells) for line in footer_lines(view)), no_wrap=True),
        }
        for name, line in lines.items():
            widget = self.screen_stack[0].query_one(f"#{name}", Static)
            widget.display = bool(line)
            widget.update(line)
        self._show_rows(view)

    def _show_rows(self, view: View) -> None:
        """Updates only the cells that changed, which keeps tables with hundreds of replicas fast."""
        table = self.screen_stack[0].query_one(Replicas)
        columns = status.role_columns(COLUMNS) if view.status.roles else COLUMNS
        rows = [tuple(text.cells(columns, status.values(row))) for row in status.shown_rows(view.status)]
        headings = [SHORT_HEADINGS.get(name, name) for name in columns]
        widths = self._column_widths(headings, rows)
        if len(rows) != len(self._rows) or widths != self._widths:
            selected = table.cursor_row
            table.clear(columns=True)
            for name, width in zip(headings, widths, strict=True):
                table.add_column(Text(name), width=width)
            table.add_rows([Text() for _ in columns] for _ in rows)
            table.move_cursor(row=selected)
            self._rows = [("",) * len(columns)] * len(rows)
            self._widths = widths
        for index, (row, before) in enumerate(zip(rows, self._rows, strict=True)):
            for column, cell in enumerate(row):
                if cell != before[column]:
                    shown = styled(columns[column], cell, widths[column])
                    table.update_cell_at(Coordinate(index, column), shown)
        self._rows = rows

    def _column_widths(self, columns: Sequence[str], rows: Sequence[tuple[str, ...]]) -> list[int]:
        """Returns the column widths. Columns never shrink, except the last, which takes the remaining space."""
        *widths, _ = (max(map(text.width, column)) for column in zip(columns, *rows, strict=True))
        widths[columns.index("HOSTS")] = min(widths[columns.index("HOSTS")], MAX_HOSTS_WIDTH)
        widths = [max(pair) for pair in zip(widths, self._widths or widths, strict=False)]
        return [*widths, max(len(columns[-1]), self.size.width - sum(widths) - 2 * len(columns) - 1)]

    # -- keys

    def _replica(self) -> int | None:
        """Returns the number of the selected replica."""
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
            screen.dismissed.wait(REFRESH_SECONDS)

        ranks = {log.rank for log in logs.available(self._watch.paths) if log.replica == replica}
        if not ranks:
            screen.append_lines(["no rank of this replica has started yet"])
        target = logs.LogTarget(frozenset({replica}), rank=0 if ranks <= {0} else None)
        logs.follow(
            self._watch.paths,
            target,
            Lines(screen),
            screen.dismissed.is_set,
            lines=FOLLOWED_LINES,
            wait=pause,
            notify=lambda message: screen.append_lines([f"-- {message}"]),
        )

    def action_explain(self) -> None:
        self._open("explanation", self._explain)

    def _explain(self, screen: Detail, replica: int) -> None:
        lines = (text.wrap(line, self.size.width - 2, WRAP_INDENT) for line in self._watch.explain(replica))
        screen.append_lines([part for wrapped in lines for part in wrapped])

    def action_stacks(self) -> None:
        self._open("newest stacks", self._show_stacks)

    def _show_stacks(self, screen: Detail, replica: int) -> None:
        screen.append_lines(newest_stacks(self._watch.paths, replica) or NO_STACKS)
