"""Units."""

from __future__ import annotations

import enum
import fractions
import math
import re

from slurm_ft.errors import UsageError


class NoTime(enum.Enum):
    """What Slurm prints where a time would stand."""

    UNLIMITED = "no limit"
    PARTITION_LIMIT = "the partition's limit"
    UNKNOWN = "unknown"


_ANSWERS = {
    "UNLIMITED": NoTime.UNLIMITED,
    "INFINITE": NoTime.UNLIMITED,
    "PARTITION_LIMIT": NoTime.PARTITION_LIMIT,
    "NOT_SET": NoTime.UNKNOWN,
    "INVALID": NoTime.UNKNOWN,
    "N/A": NoTime.UNKNOWN,
    "": NoTime.UNKNOWN,
}

_MINUTE, _HOUR, _DAY = 60, 3600, 86400
# Slurm counts minutes in 32 bits and keeps the topmost numbers as marks.
_MAX_SECONDS = (2**32 - 3) * _MINUTE
_TIME = re.compile(r"(?:([0-9]{1,10})-)?([0-9]{1,10})(?::([0-9]{1,10}))?(?::([0-9]{1,10}))?")
_TIME_HINT = "write minutes, h:mm:ss or d-hh:mm:ss, for example 90, 1:30:00 or 2-12:00:00"

_MEMORY = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,18})?)([KMGTPE]?)[nc]?\??", re.IGNORECASE)


def parse_time(text: str) -> int | None:
    """Read a time limit that somebody asks for, in seconds; None stands for no limit.

    Raises UsageError for anything that sbatch would not read as a limit.
    """
    asked = text.strip()
    if _ANSWERS.get(asked.upper()) is NoTime.UNLIMITED:
        return None
    seconds = _seconds(asked)
    if seconds is None:
        raise UsageError(f"{text!r} is not a time limit.", _TIME_HINT)
    if seconds > _MAX_SECONDS:
        raise UsageError(f"The time limit {asked} is longer than Slurm can count.", "UNLIMITED means no limit")
    return seconds or None


def read_time(text: str) -> int | NoTime:
    """Read a limit, an elapsed or a remaining time out of Slurm's answer, in seconds.

    Text that is none of Slurm's is UNKNOWN: it is never taken for zero or for no limit.
    """
    answer = text.strip()
    word = _ANSWERS.get(answer.upper())
    if word is not None:
        return word
    seconds = _seconds(answer)
    return NoTime.UNKNOWN if seconds is None else seconds


def read_memory(text: str) -> int | None:
    """Read an amount of memory out of Slurm's answer, in MiB, rounded up: `4000M`, `1.50G`, `532K`, `0`.

    A bare number is bytes in sacct's MaxRSS. `4Gn` and `2Gc` (for each node, for each CPU) are from before 21.08, and a
    trailing `?` marks what Slurm was not told. None for no amount: nothing is taken for zero but 0.
    """
    match = _MEMORY.fullmatch(text.strip())
    if match is None:
        return None
    power = " KMGTPE".index(match[2].upper() or " ")
    return math.ceil(fractions.Fraction(match[1]) * fractions.Fraction(1024**power, 1024**2))


def _seconds(text: str) -> int | None:
    """Add up one of the six forms; None if it is none of them."""
    match = _TIME.fullmatch(text)
    if match is None:
        return None
    days, *fields = match.groups()
    numbers = [int(field) for field in fields if field is not None]
    if days is not None:
        units = [_HOUR, _MINUTE, 1]
    else:
        units = [[_MINUTE], [_MINUTE, 1], [_HOUR, _MINUTE, 1]][len(numbers) - 1]
    return int(days or 0) * _DAY + sum(number * unit for number, unit in zip(numbers, units, strict=False))
