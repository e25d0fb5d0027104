"""Parses sbatch's --signal option, with which Slurm warns a job of its time limit."""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping
from typing import NamedTuple

from slurm_ft import env

DEFAULT_SECONDS = 60
"""Seconds before the time limit at which Slurm sends a --signal that has no `@time`."""
EARLY_SECONDS = 60
"""Slurm may send the signal up to this many seconds earlier than requested."""

STOP_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP})
"""Termination requests. A process must not ignore these, even if --signal uses one as its warning."""

NO_SIGNAL = "0"
"""Placeholder signal name: Slurm sends no warning, and the head uses its own timer."""


class JobSignal(NamedTuple):
    """A parsed --signal. `number` is 0 if Slurm sends no signal.

    With `batch` (`B:`), only the batch script receives it. Otherwise all processes of all job steps do.
    """

    number: int
    seconds: int
    batch: bool


def step_warning_signal(environ: Mapping[str, str]) -> int:
    """Returns the time limit warning that Slurm sends to all job steps; 0 if there is none or it is a stop signal."""
    warning = parse_signal(environ.get(env.SIGNAL, ""))
    if warning is None or warning.batch or warning.number in STOP_SIGNALS:
        return 0
    return warning.number


def nonfatal_signals(environ: Mapping[str, str]) -> set[int]:
    """Returns the signals that our processes in job steps must survive, because Slurm may send them as a warning."""
    return {signal.SIGUSR1, signal.SIGUSR2, step_warning_signal(environ)} - {0}


def checkpoint_signal(environ: Mapping[str, str]) -> str:
    """Returns SIGUSR1 or SIGUSR2 if --signal sends it to the program as a request to save, else ''."""
    number = step_warning_signal(environ)
    return signal.Signals(number).name if number in (signal.SIGUSR1, signal.SIGUSR2) else ""


def parse_signal(text: str) -> JobSignal | None:
    """Parses the value of --signal. Returns None if it is empty or invalid."""
    match = re.fullmatch(r"(?:([RB]+):)?(?:SIG)?(\w+)(?:@(\d+))?", text.strip(), re.IGNORECASE)
    if not match:
        return None
    flags, name, seconds = match.groups()
    if name == NO_SIGNAL:
        return JobSignal(0, int(seconds or DEFAULT_SECONDS), False)
    try:
        number = signal.Signals(int(name)) if name.isdigit() else signal.Signals[f"SIG{name.upper()}"]
    except (ValueError, KeyError):
        return None
    return JobSignal(number, int(seconds) if seconds else DEFAULT_SECONDS, "B" in (flags or "").upper())
