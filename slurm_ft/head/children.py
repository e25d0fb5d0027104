"""The head's child processes, with crash counting and backoff."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from signal import SIGTERM, Signals

from slurm_ft.controller.exits import SIGNALS
from slurm_ft.launch.process import WatchedProcess
from slurm_ft.util.coherence import open_for_writing
from slurm_ft.util.processes import die_with_parent

MAX_CRASHES = 5
CRASH_WINDOW = 300.0
MAX_BACKOFF = 4.0
"""Maximum seconds before a crash-looping controller is restarted. A longer backoff would trigger a failover."""


@contextlib.contextmanager
def _blocked(signals: Iterable[int]) -> Iterator[None]:
    """Blocks `signals`. A child inherits the mask, so an early signal waits for its handlers instead of killing it."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


class Child:
    """A process that the head restarts. `argv` is called at each start. It gets `end_signal` if the head dies."""

    def __init__(self, argv: Callable[[], Sequence[str]], log: Path, end_signal: Signals = SIGTERM) -> None:
        self._argv = argv
        self._end_signal = end_signal
        self._log = log
        self._crashes: list[float] = []
        self._pass_fds: tuple[int, ...] = ()
        self.started = 0.0
        self.watched: WatchedProcess | None = None

    def start(self) -> None:
        with open(self._log, "ab", opener=open_for_writing) as log, _blocked(SIGNALS):
            process = subprocess.Popen(
                self._argv(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
                pass_fds=self._pass_fds,
                preexec_fn=die_with_parent(os.getpid(), self._end_signal),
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

    def signal(self, signum: int) -> None:
        if self.watched is not None:
            self.watched.signal(signum)

    async def end(self) -> None:
        self.signal(self._end_signal)
        if self.watched is not None:
            await self.wait()

    def may_restart(self) -> bool:
        """Counts a crash, and returns False after more than MAX_CRASHES within CRASH_WINDOW seconds."""
        now = time.monotonic()
        self._crashes = [crashed_at for crashed_at in self._crashes if now - crashed_at < CRASH_WINDOW]
        self._crashes.append(now)
        return len(self._crashes) <= MAX_CRASHES

    @property
    def backoff(self) -> float:
        """Seconds to wait before the restart. The first restart is immediate, because ranks are waiting."""
        crashes = len(self._crashes)
        if crashes <= 1:
            return 0.0
        return min(MAX_BACKOFF, 2.0 ** (crashes - 2))


class ControllerChild(Child):
    """The controller process, which reports the run's exit code through a pipe. `argv` gets the pipe's descriptor.

    The process's own exit code is ambiguous: Python also exits with 1 or 2 if it cannot read a module. The pipe works
    even while the file system is down.
    """

    def __init__(self, argv: Callable[[int], Sequence[str]], log: Path, end_signal: Signals = SIGTERM) -> None:
        super().__init__(lambda: argv(*self._pass_fds), log, end_signal)
        self._result_pipe = -1

    def start(self) -> None:
        read_end, write_end = os.pipe()  # if this fails, the next try must not close the old pipe a second time
        if self._result_pipe >= 0:
            os.close(self._result_pipe)
        self._result_pipe = read_end
        os.set_blocking(self._result_pipe, False)
        self._pass_fds = (write_end,)
        try:
            super().start()
        finally:
            os.close(write_end)

    def run_ended(self) -> int | None:
        """Returns the run's exit code, or None if the controller has not reported one."""
        with contextlib.suppress(BlockingIOError, ValueError):
            return int(os.read(self._result_pipe, 16))
        return None
