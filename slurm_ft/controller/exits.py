"""The signals that stop the controller, and the exit codes that its head acts on."""

from __future__ import annotations

import signal

from slurm_ft.errors import EXIT_TRY_AGAIN

EXIT_CRASHED = 70
"""This process failed, not the training (EX_SOFTWARE of sysexits.h): the head starts it again."""
EXIT_DEPOSED = 76
"""Another head looks after the run now."""
SIGNALS = {
    signal.SIGTERM: ("it got SIGTERM", 128 + signal.SIGTERM),
    signal.SIGINT: ("it was interrupted", 128 + signal.SIGINT),
    signal.SIGHUP: ("it lost its terminal (SIGHUP)", 128 + signal.SIGHUP),
    signal.SIGUSR1: ("the time limit or a preemption is near", EXIT_TRY_AGAIN),
    signal.SIGUSR2: ("the time limit or a preemption is near", EXIT_TRY_AGAIN),
}
