"""The signals that stop the controller, and the exit codes that its head acts on."""

from __future__ import annotations

import signal

from slurm_ft.errors import EXIT_TRY_AGAIN

EXIT_CRASHED = 70
"""The controller itself has failed, and the head restarts it. This is EX_SOFTWARE from sysexits.h."""
EXIT_RELAUNCH = 71
"""The run's layout has changed. The head starts a new controller, as after any exit before the end of the run."""
EXIT_DEPOSED = 76
"""Another head has taken over the run."""
SIGNALS = {
    signal.SIGTERM: ("the run received SIGTERM", 128 + signal.SIGTERM),
    signal.SIGINT: ("the run was interrupted", 128 + signal.SIGINT),
    signal.SIGHUP: ("the run lost its terminal (SIGHUP)", 128 + signal.SIGHUP),
    signal.SIGUSR1: ("the time limit or a preemption is near", EXIT_TRY_AGAIN),
    signal.SIGUSR2: ("the time limit or a preemption is near", EXIT_TRY_AGAIN),
}
"""For each signal that stops the run: the description for the user, and the run's exit code."""
