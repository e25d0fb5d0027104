"""`slurm-ft top` in a real terminal, watching a run that loses a rank."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pty
import re
import struct
import subprocess
import termios
from collections.abc import Iterator

from slurm_ft.observe.render.top import ESCAPES
from tests.processes.local.running import SLURM_FT, Run

COLOR = re.compile(r"\x1b\[(\d+;)*([34][0-7]|[34]8;[25];[\d;]+|9[0-7]|10[0-7])(;\d+)*m")


class Terminal:
    """Runs a command in an 80x24 terminal. `written` is its output so far."""

    def __init__(self, run: Run, *command: str) -> None:
        self._end, other = pty.openpty()
        fcntl.ioctl(other, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        os.set_blocking(self._end, False)
        environment = run.environment | {"TERM": "xterm-256color", "NO_COLOR": "1"}
        self.process = subprocess.Popen(
            command, stdin=other, stdout=other, stderr=other, env=environment, cwd=run.folder, start_new_session=True
        )
        os.close(other)
        self.written = ""

    def shows(self, text: str) -> bool:
        with contextlib.suppress(OSError):  # nothing new, or the command has ended
            self.written += os.read(self._end, 1 << 16).decode(errors="replace")
        return text in ESCAPES.sub("", self.written)

    def exited(self) -> bool:
        """Returns whether the command has exited. Drains its output, on which it could block."""
        return not self.shows("\0") and self.process.poll() is not None

    def press(self, key: str) -> None:
        os.write(self._end, key.encode())

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._end)


@contextlib.contextmanager
def terminal(run: Run, *command: str) -> Iterator[Terminal]:
    opened = Terminal(run, *command)
    try:
        yield opened
    finally:
        opened.close()


def test_the_screen_shows_the_restart_of_a_rank(run: Run) -> None:
    run.start("--replicas=2")
    run.trains(1)
    with terminal(run, SLURM_FT, "top", str(run.paths.root)) as screen:
        run.wait_until(lambda: screen.shows("0 restarts"), "the run is on the screen")
        run.inject(1, "kill")
        run.wait_until(lambda: screen.shows("1 restart "), "the restart is shown")
        run.wait_until(
            lambda: screen.shows("1-0 SIGKILL on local1 (injected): recovered in place in"), "the recovery is shown"
        )
        assert COLOR.search(screen.written) is None, "top must respect NO_COLOR"
        screen.press("q")
        run.wait_until(screen.exited, "top exits")
        assert screen.process.returncode == 0
    assert run.finished() == 0
