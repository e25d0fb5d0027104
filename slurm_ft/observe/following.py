"""Follows a run: prints one line per event and, on a terminal, keeps the status table below them.

To print events, the view moves the cursor up over the table, erases it and redraws it. Table lines are truncated to the
terminal width, because a wrapped line would make the line count wrong.
"""

from __future__ import annotations

import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TextIO

from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.core.spec import Policy
from slurm_ft.observe import shared_runs, text, training
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.ledger import Ledger, read
from slurm_ft.observe.status import (
    COLUMNS,
    ReplicaRow,
    RunStatus,
    color,
    columns_for,
    from_ledger,
    headline,
    shown_rows,
    table,
    with_newest,
)
from slurm_ft.run_folder import outcome
from slurm_ft.run_folder.event_log import Follower, read_before
from slurm_ft.run_folder.paths import RunPaths

POLL_SECONDS = 0.2
REDRAW_SECONDS = 1.0
UP_AND_CLEAR = "\x1b[{}A\x1b[J"

HEALTHY_STATES = ("TRAINING", "RUNNING", "DONE")


def follow(
    paths: RunPaths,
    out: TextIO,
    is_tty: bool,
    until: Callable[[], bool] | None = None,
    *,
    wait: Callable[[float], None] = time.sleep,
    now: Callable[[], float] = time.time,
    size: Callable[[], os.terminal_size] = shutil.get_terminal_size,
    history: int | None = None,
    policy: Policy | None = None,
    since: int = 0,
    verbose: bool = False,
    mid_job: bool = False,
    columns: int | None = None,
    summary_follows: bool = False,
    awaits_tasks: bool = False,
) -> int | None:
    """Prints a run's events until it ends, and returns its exit code. Returns None if `until` returns True first.

    Waits for the event log if it does not exist yet. `history` limits the number of lines for past events; None prints
    all. Events before byte `since` belong to earlier jobs and are skipped. `verbose` adds routine events to the
    milestones and incidents. With `mid_job`, the events before `since` belong to this job and were printed elsewhere.
    Without a terminal, the statement of protection is wrapped to `columns`, if given. If the caller's
    `summary_follows`, a successful run leaves only the table's first lines on the terminal. With
    `awaits_tasks`, a shared run is followed until it has ended for all its jobs, or `until` says that none is left.
    """
    view = FollowingView(
        paths, out, is_tty, now, size, policy, EventFormatter(verbose, None if is_tty else columns), summary_follows
    )
    if since:
        view.skip_history(mid_job)
    source = Follower(paths.events, since) if history is None or since else view.catch_up(history)
    while True:
        # Check before reading, so that no final event is missed.
        last = until is not None and until()
        view.show(source.poll())
        goes_on = awaits_tasks and view.may_go_on
        if view.ended is not None and not goes_on:
            return view.ended
        if last:
            return outcome.exit_code(paths, since)
        wait(POLL_SECONDS)


class FollowingView:
    """Writes event lines and, on a terminal, the status table below them."""

    def __init__(
        self,
        paths: RunPaths,
        out: TextIO,
        is_tty: bool,
        now: Callable[[], float],
        size: Callable[[], os.terminal_size],
        policy: Policy | None,
        formatter: EventFormatter,
        summary_follows: bool,
    ) -> None:
        self._paths = paths
        self._out = out
        self._is_tty = is_tty
        self._use_color = is_tty and not os.environ.get("NO_COLOR")
        self._now = now
        self._size = size
        self._policy = policy
        self._ledger = Ledger()
        self._formatter = formatter
        self._summary_follows = summary_follows
        self._drawn = 0
        self._drawn_at = float("-inf")
        self.ended: int | None = None

    @property
    def may_go_on(self) -> bool:
        return shared_runs.may_go_on(self._formatter.state)

    def catch_up(self, history: int) -> Follower:
        """Prints the last `history` lines for past events, and returns a follower positioned after them."""
        self._ledger, source = read(self._paths)
        recent = read_before(self._paths.events, source.position)
        if recent:
            self._formatter.resume(self._ledger, recent[0].t)
        lines = self._lines(recent)
        self._formatter.continue_from(self._ledger, mid_job=True)
        self._print(lines[-history:] if history else [], bool(recent))
        return source

    def skip_history(self, mid_job: bool) -> None:
        """Takes over what the events so far mean for later lines, without printing them."""
        ledger, _ = read(self._paths)
        self._formatter.continue_from(ledger, mid_job)
        if mid_job:
            self._formatter.resume(ledger, self._now())

    def show(self, events: Sequence[Event]) -> None:
        """Prints events. Redraws the table if there are any, or after REDRAW_SECONDS."""
        if self._is_tty:  # only the table needs the ledger, whose memory grows with the run
            self._ledger.take(events)
        self._print(self._lines(events), bool(events))

    def _lines(self, events: Sequence[Event]) -> list[str]:
        for event in events:
            if event.kind in (Kind.RUN_STARTED, Kind.RUN_ENDED):
                self.ended = get_int(event.data, "code")
        return [line for event in events for line in (self._formatter.line(event) or "").splitlines()]

    def _print(self, lines: list[str], changed: bool) -> None:
        if self._is_tty:
            self._redraw(lines, changed)
        elif lines:
            self._out.write("\n".join(lines) + "\n")
            self._out.flush()

    def _redraw(self, lines: list[str], changed: bool) -> None:
        now = self._now()
        if not changed and now - self._drawn_at < REDRAW_SECONDS:
            return
        self._drawn_at = now
        columns, rows = self._size()
        drawing = self._table(now, columns, rows)
        erase = UP_AND_CLEAR.format(self._drawn) if self._drawn else ""
        indent = min(self._formatter.indent, columns // 3)
        body = [part for line in lines for part in text.wrap(line, columns - 1, indent)] + drawing
        self._out.write(erase + "".join(line + "\n" for line in body))
        self._out.flush()
        self._drawn = len(drawing)

    def _table(self, now: float, columns: int, rows: int) -> list[str]:
        """Returns a blank line, the headline, the training's summary and as many replica rows as fit."""
        status = with_newest(from_ledger(self._ledger, now, self._policy), self._paths)
        if not status.replicas:
            return [text.fit("waiting for the run to start", columns - 1)]
        summary = text.wrap_all(training.lines(training.summarize(self._ledger, status)), columns - 1)
        shown = choose(status, max(1, rows - 5 - len(summary)))
        lines = table(shown, now, columns_for(status, COLUMNS))
        top = text.paint(text.fit(headline(status, now), columns - 1), color(status.state()), self._use_color)
        if self._summary_follows and self.ended == 0:
            return ["", top, *summary[:1]]
        body = [
            text.paint(text.fit(line, columns - 1), "" if row is None else color(row.state), self._use_color)
            for line, row in zip(lines, [None, *shown], strict=True)
        ]
        if hidden := len(status.replicas) - len(shown):
            counts = sorted(Counter(row.state for row in status.replicas).items())
            rest = f"and {hidden} more; total: " + ", ".join(f"{count} {state}" for state, count in counts)
            body.append(text.fit(rest, columns - 1))
        return ["", top, *summary, *body]


def choose(status: RunStatus, room: int) -> list[ReplicaRow]:
    """Returns at most `room` replicas in numerical order, preferring those that are not healthy."""
    ranked = sorted(shown_rows(status), key=lambda row: (row.state in HEALTHY_STATES, row.id))
    return sorted(ranked[:room], key=lambda row: row.id)
