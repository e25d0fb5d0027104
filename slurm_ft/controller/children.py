"""The head's child processes, with crash counting and backoff."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from slurm_ft.controller.exits import SIGNALS
from slurm_ft.launch.process import WatchedProcess
from slurm_ft.processes import die_with_parent

MOST_CRASHES = 5
CRASH_WINDOW = 300.0
LONGEST_PAUSE = 4.0
"""Seconds before a controller that crashes again and again is started once more, at most: in a longer pause another
host would take the run over, which after `head_timeout` it does in any case."""


@contextlib.contextmanager
def _blocked(signals: Iterable[int]) -> Iterator[None]:
    """A child that starts meanwhile gets these signals only once it unblocks them, when it has its handlers;
    one that comes too early waits instead of killing it."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


class Child:
    """A process of the head's that must run. Its command line is asked for at each start."""

    def __init__(self, argv: Callable[[], Sequence[str]], log: Path) -> None:
        self._argv, self._log = argv, log
        self._crashes: list[float] = []
        self._handed_on: tuple[int, ...] = ()
        self.started = 0.0
        self.watched: WatchedProcess | None = None

    def start(self) -> None:
        with open(self._log, "ab") as log, _blocked(SIGNALS):
            process = subprocess.Popen(
                self._argv(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
                pass_fds=self._handed_on,
                preexec_fn=die_with_parent(os.getpid(), signal.SIGTERM),
            )
        self.started = time.monotonic()
        self.watched = WatchedProcess(process.pid, process)

    async def wait(self) -> int:
        assert self.watched is not None
        code = await self.watched.wait()
        assert code is not None
        return code

    @property
    def ended(self) -> bool:
        return self.watched is not None and self.watched.over

    def signal(self, number: int) -> None:
        if self.watched is not None:
            self.watched.signal(number)

    def may_start_again(self) -> bool:
        now = time.monotonic()
        self._crashes = [*(t for t in self._crashes if now - t < CRASH_WINDOW), now]
        return len(self._crashes) <= MOST_CRASHES

    @property
    def pause(self) -> float:
        """Seconds before it is started again: none after the first crash, since ranks wait for it, then more."""
        return min(LONGEST_PAUSE, 2.0 ** (len(self._crashes) - 2)) if len(self._crashes) > 1 else 0.0


class ControllerChild(Child):
    """The controller. It tells the end of the run through a pipe, which needs no file system. Its exit code alone does
    not tell it: Python ends with 1 or 2 when it cannot read a module, as runs do."""

    def __init__(self, argv: Callable[[int], Sequence[str]], log: Path) -> None:
        super().__init__(lambda: argv(*self._handed_on), log)
        self._last_word = -1

    def start(self) -> None:
        if self._last_word >= 0:
            os.close(self._last_word)
        self._last_word, end = os.pipe()
        os.set_blocking(self._last_word, False)
        self._handed_on = (end,)
        try:
            super().start()
        finally:
            os.close(end)

    def run_ended(self) -> int | None:
        """The exit code of the run, if the controller has said that it is over."""
        with contextlib.suppress(BlockingIOError, ValueError):
            return int(os.read(self._last_word, 16))
        return None
