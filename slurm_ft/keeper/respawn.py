"""Replaces a keeper that has crashed.

On Slurm, one job step holds the keepers of all nodes. The controller sees only the end of that whole job step.

The ranks keep training, and give the new keeper their next snapshot. Live state is kept again from their next restart.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Collection

from slurm_ft.node.oom import OomWatch

MAX_STARTS = 10

follows_oom_kill = False
"""Whether an earlier keeper of this node was killed for lack of memory."""


def respawn_when_killed(host: str, forwarded: Collection[signal.Signals]) -> None:
    """Returns in a child process, and again in a new one whenever a signal has killed the last.

    The calling process passes on the signals `forwarded`, which it must have blocked, and exits with the last child.
    """
    global follows_oom_kill
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is inherited as ignored, there is no exit code to wait for
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    for _ in range(MAX_STARTS):
        oom = OomWatch()
        child = os.fork()
        if child == 0:
            return
        code = _wait(child, forwarded)
        if code >= 0:
            sys.exit(code)
        follows_oom_kill |= code == -signal.SIGKILL and oom.has_hit_job()
        print(f"slurm-ft keeper on {host}: killed by signal {-code}", file=sys.stderr, flush=True)
    sys.exit(1)


def _wait(child: int, forwarded: Collection[signal.Signals]) -> int:
    while True:
        number = signal.sigwait({signal.SIGCHLD, *forwarded})
        if number != signal.SIGCHLD:
            os.kill(child, number)
            continue
        exited, status = os.waitpid(child, os.WNOHANG)
        if exited:
            return os.waitstatus_to_exitcode(status)
