"""Job_signals."""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping
from typing import NamedTuple

from slurm_ft import env

DEFAULT_SECONDS = 60
"""How long before the time limit Slurm sends a --signal that does not say when."""
EARLY_SECONDS = 60
"""How much earlier than asked Slurm may send it."""

STOP_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP})
"""These ask a process to end, whoever sends them: nobody who is to end in order can be deaf to them."""

NO_SIGNAL = "0"
"""In place of a signal: Slurm sends none, and the run's own clock warns it."""


class JobSignal(NamedTuple):
    """`batch`: it goes to the process of the batch script alone; else to all processes of all steps and not to it. The
    `number` is 0 where Slurm sends none."""

    number: int
    seconds: int
    batch: bool


def step_warning_signal(surroundings: Mapping[str, str]) -> int:
    """The signal that warns all processes of all steps of this job, and is no request to end; 0 without one."""
    asked = parse_signal(surroundings.get(env.SIGNAL, ""))
    return asked.number if asked is not None and not asked.batch and asked.number not in STOP_SIGNALS else 0


def checkpoint_signal(surroundings: Mapping[str, str]) -> str:
    """The signal by which programs of this job expect to be told to save, since Slurm would send it to them; or ''."""
    number = step_warning_signal(surroundings)
    return signal.Signals(number).name if number in (signal.SIGUSR1, signal.SIGUSR2) else ""


def parse_signal(text: str) -> JobSignal | None:
    """What a --signal asks for; None for '' and for what Slurm would not take."""
    found = re.fullmatch(r"(?:([RB]+):)?(?:SIG)?(\w+)(?:@(\d+))?", text.strip(), re.IGNORECASE)
    if not found:
        return None
    to, name, seconds = found.groups()
    if name == NO_SIGNAL:
        return JobSignal(0, int(seconds or DEFAULT_SECONDS), False)
    try:
        number = signal.Signals(int(name)) if name.isdigit() else signal.Signals[f"SIG{name.upper()}"]
    except (ValueError, KeyError):
        return None
    return JobSignal(number, int(seconds) if seconds else DEFAULT_SECONDS, "B" in (to or "").upper())
