"""`slurm-ft top`: a run on the whole terminal, drawn by textual.

`Watch` reads the run folder in a thread of its own and hands out a `View`, so the screen answers however slow a file
system is. What comes from files is shown as `rich` text or cleaned: neither markup nor control characters in it count.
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
from slurm_ft.observe import logs, status, text
from slurm_ft.observe.incidents import OUTCOMES, Incident
from slurm_ft.observe.stacks import NO_STACKS, newest_stacks
from slurm_ft.observe.top_data import KEPT, View, Watch

LOOK_SECONDS = 1.0
LOOK_SHARE = 10
"""A look that is much work, in a large run, is followed by a pause of so many times that."""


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
    style = COLOURS[status.color(cell)] if column == "STATE" else ""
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
        top.highlight_words([state], COLOURS[status.color(state)])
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
