"""Tells a program that evaluates, saves or compiles from one that hangs, by whether its training thread moves.

CPU time would not do: a thread that waits for a hung GPU spins.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.frames import innermost_frames

PAUSE_SECONDS = 10.0
PAUSE_STEPS = 3
"""A pause is longer than both this many seconds and this many of the last step's time."""
STILL_SECONDS = 120.0
"""A thread that is at the same instruction for this long no longer counts as working."""
SAMPLE_INTERVAL = 0.1
POLL_INTERVAL = 1.0


class PauseActivity:
    """Reports a phase without steps while the program works in a pause, which suspends the hang timeout.

    `on_pause` is called about once a second during a pause, and returns the name of the phase.
    """

    def __init__(self, on_pause: Callable[[], str], report: Callable[[str], None] = progress.report_phase) -> None:
        self._on_pause = on_pause
        self._report = report
        self._lock = threading.Lock()
        self._phase = "train"
        self._stepped_at: float | None = None
        self._step_seconds = 0.0
        self._position: object = None
        self._moved_at = 0.0
        self._polled_at = 0.0
        self._pause_phase = "eval"

    def start(self) -> None:
        """Watches the calling thread."""
        threading.Thread(target=self._run, args=(threading.get_ident(),), name="slurm-ft activity", daemon=True).start()

    def stop(self) -> None:
        with self._lock:
            self._stepped_at = None

    def on_step(self, now: float) -> None:
        with self._lock:
            if self._stepped_at is not None:
                self._step_seconds = now - self._stepped_at
            self._stepped_at = now
            self._position = None
            self._enter("train")

    def is_paused(self, now: float) -> bool:
        limit = min(max(PAUSE_SECONDS, PAUSE_STEPS * self._step_seconds), STILL_SECONDS)
        return self._stepped_at is not None and now - self._stepped_at > limit

    def sample(self, position: object, now: float) -> None:
        """Notes where the training thread is during a pause."""
        if now - self._polled_at >= POLL_INTERVAL:
            self._polled_at = now
            self._pause_phase = self._on_pause()
        with self._lock:
            if position != self._position:
                self._position = position
                self._moved_at = now
            if self.is_paused(now):
                self._enter(self._pause_phase if now - self._moved_at < STILL_SECONDS else "train")

    def _enter(self, phase: str) -> None:
        if phase != self._phase:
            self._phase = phase
            self._report(phase)

    def _run(self, thread: int) -> None:
        while True:
            is_paused = self.is_paused(time.monotonic())
            if is_paused:
                self.sample(position_of(thread), time.monotonic())
            time.sleep(SAMPLE_INTERVAL if is_paused else POLL_INTERVAL)


def position_of(thread: int) -> list[tuple[int, int]]:
    """Returns the function and the instruction of each of a thread's frames."""
    position = []
    frame = innermost_frames().get(thread)
    while frame is not None:
        position.append((id(frame.f_code), frame.f_lasti))
        frame = frame.f_back
    return position
