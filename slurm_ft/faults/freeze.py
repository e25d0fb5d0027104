"""Freezes processes: `python -I -S freeze.py SECONDS PID...`. Resumes them after SECONDS, or never if it is 0.

To its peers and the controller, a frozen node looks like a network partition: nothing responds, and no connection is
reset.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import time
from collections.abc import Iterable
from pathlib import Path


def freeze_argv(seconds: float, pids: Iterable[int]) -> list[str]:
    return [sys.executable, "-I", "-S", __file__, str(seconds), *map(str, pids)]


def main(seconds: float, pids: list[int]) -> None:
    sys.path.append(str(Path(__file__).parents[2]))  # started with -I -S
    from slurm_ft.util.syscalls import ProcessHandle

    handles = []  # a PID may be reused before the thaw
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            handles.append(ProcessHandle(pid))
    for handle in handles:
        handle.send_signal(signal.SIGSTOP)
    if seconds:
        time.sleep(seconds)
        for handle in handles:
            handle.send_signal(signal.SIGCONT)


if __name__ == "__main__":
    main(float(sys.argv[1]), [int(arg) for arg in sys.argv[2:]])
