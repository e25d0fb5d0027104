"""Decides whether a program that exits with code 0 has finished its training. Rank 0 decides, and the others wait.

If it has not, no rank exits. A wrapper script would go on to its next command, such as the export of the model.

The training is unfinished only if its checkpoint has advanced in this attempt, and one of these holds:

- The step that the program has reached is below the preset's `total_steps`.
- The total is unknown or has been passed, and the program was sent its save signal after its first step.

So a program that finishes while the run is being stopped gets one more job, in which it resumes and exits.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import time
from collections.abc import Callable
from typing import Any, Literal

from slurm_ft.train.notices import warn
from slurm_ft.train.runtime import progress
from slurm_ft.train.single_replica.presets.files import release
from slurm_ft.train.single_replica.presets.journal import FINISHED, UNFINISHED, Journal, ProcessStart
from slurm_ft.train.single_replica.presets.watcher import Watcher

POLL_INTERVAL = 0.1
LAST_WRITE_TIMEOUT = 600.0
"""Seconds that rank 0 waits for the other ranks to return from the last checkpoint."""
BACKGROUND_TIMEOUT = 30.0
"""Seconds that it waits for a thread's write. The thread of a pool stays alive after its work."""


def end_in_first_rank(journal: Journal, start: ProcessStart, watcher: Watcher) -> None:
    watcher.check.conclude()
    _settle_last_write(journal, start, watcher)
    watcher.close()
    watcher.answer_with_newest()
    why = _why_unfinished(watcher)
    start.outcome = UNFINISHED if why else FINISHED
    journal.write(start)
    if why:
        hold("unfinished", why)
    elif watcher.newest is not None and journal.of_training(start.training)[-1].id == watcher.newest.id:
        release(watcher.newest, journal)


def end_in_other_rank(journal: Journal, start: ProcessStart, rank: int) -> None:
    def is_decided() -> bool:
        journal.refresh()
        has_moved_on = next(reversed(journal.starts.values())).id != start.id  # its wrapper has ignored a failure
        return bool(journal.starts[start.id].outcome) or has_moved_on

    # The agent's SIGTERM may come before the outcome is read, and the program's handler would swallow it.
    signals: list[int] = []
    if callable(signal.getsignal(signal.SIGTERM)):
        _handle_sigterm(lambda number, frame: signals.append(number))
    journal.note_exit(start, rank)
    wait_until(is_decided, timeout=float("inf"))
    if journal.starts[start.id].outcome == UNFINISHED:
        hold(is_terminated=lambda: bool(signals))


def wait_until(condition: Callable[[], object], timeout: float) -> bool:
    """Polls less often as time passes, because all ranks share one file system."""
    began = time.monotonic()
    while not condition():
        waited = time.monotonic() - began
        if waited > timeout:
            return False
        time.sleep(min(max(POLL_INTERVAL, waited / 10), 5.0))
    return True


def _settle_last_write(journal: Journal, start: ProcessStart, watcher: Watcher) -> None:
    def have_all_exited() -> bool:
        return journal.count_exits(start) >= start.ranks - 1

    def is_written() -> bool:
        watcher.settle(moved_on=have_all_exited())
        return not watcher.awaits_background

    def is_complete_or_abandoned() -> bool:
        is_over = have_all_exited()
        watcher.settle(moved_on=is_over)
        return is_over or not watcher.is_writing

    wait_until(is_complete_or_abandoned, LAST_WRITE_TIMEOUT)
    wait_until(is_written, BACKGROUND_TIMEOUT)


def _why_unfinished(watcher: Watcher) -> str:
    """Returns why the training must continue in another job, or ''."""
    newest = watcher.newest
    step = max(watcher.step, newest.step if newest else 0)
    is_total_known = watcher.total is not None and step <= watcher.total  # a batch size that ramps up takes more steps
    if watcher.total is not None and step < watcher.total:
        why = f"the program has exited at step {step} of {watcher.total}"
    elif not is_total_known and watcher.was_asked:
        why = f"the program has exited on request at step {step}"
    else:
        return ""
    resumed_step = watcher.resumed.step if watcher.resumed else 0
    if newest is not None and newest.step > resumed_step:
        return why
    if step > resumed_step:
        warn("preset_no_advance", f"{why} without a new checkpoint, so another job would only repeat its steps")
    return ""


def _handle_sigterm(handler: Any) -> None:
    with contextlib.suppress(ValueError):  # another thread than the main one has called os._exit()
        signal.signal(signal.SIGTERM, handler)


def hold(
    packet: Literal["", "unfinished", "rehearsal"] = "",
    why: str = "",
    is_terminated: Callable[[], bool] = lambda: False,
) -> None:
    """Waits for the agent's SIGTERM. Rank 0 sends it a `packet` that says `why`."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    channel = progress.channel()
    if channel is None:
        return
    _handle_sigterm(signal.SIG_DFL)
    if is_terminated():
        signal.raise_signal(signal.SIGTERM)
    if packet:
        channel.send(packet, why=why)
        channel.flush()
    wait_until(lambda: not channel.has_sent_all, timeout=float("inf"))
