"""Parses Slurm's time and memory formats.

sbatch accepts `minutes`, `minutes:seconds`, `hours:minutes:seconds`, `days-hours`, `days-hours:minutes` and
`days-hours:minutes:seconds`. So `30:00` is 30 minutes and `2-12:30` is 60.5 hours. User input and Slurm's output need
separate parsers: a requested 0 means no limit, but a reported 0:00 means that no time is left.
"""

from __future__ import annotations

import enum
import fractions
import math
import re

from slurm_ft.errors import UsageError


class NoTime(enum.Enum):
    """Non-numeric values of Slurm's time fields."""

    UNLIMITED = "no limit"
    PARTITION_LIMIT = "the partition's limit"
    UNKNOWN = "unknown"


_KEYWORDS = {
    "UNLIMITED": NoTime.UNLIMITED,
    "INFINITE": NoTime.UNLIMITED,
    "PARTITION_LIMIT": NoTime.PARTITION_LIMIT,
    "NOT_SET": NoTime.UNKNOWN,
    "INVALID": NoTime.UNKNOWN,
    "N/A": NoTime.UNKNOWN,
    "": NoTime.UNKNOWN,
}

_MINUTE, _HOUR, _DAY = 60, 3600, 86400
# Slurm stores minutes in 32 bits and reserves the highest values as sentinels.
_MAX_SECONDS = (2**32 - 3) * _MINUTE
_TIME = re.compile(r"(?:([0-9]{1,10})-)?([0-9]{1,10})(?::([0-9]{1,10}))?(?::([0-9]{1,10}))?")
_TIME_HINT = "write minutes, h:mm:ss or d-hh:mm:ss, for example 90, 1:30:00 or 2-12:00:00"

_MEMORY = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,18})?)([KMGTPE]?)[nc]?\??", re.IGNORECASE)


def parse_time(text: str) -> int | None:
    """Returns a requested time limit in seconds, or None for no limit. Raises UsageError if it is invalid."""
    requested = text.strip()
    if _KEYWORDS.get(requested.upper()) is NoTime.UNLIMITED:
        return None
    seconds = _seconds(requested)
    if seconds is None:
        raise UsageError(f"{text!r} is not a time limit.", _TIME_HINT)
    if seconds > _MAX_SECONDS:
        raise UsageError(f"The time limit {requested} exceeds Slurm's maximum.", "UNLIMITED means no limit")
    return seconds or None


def read_time(text: str) -> int | NoTime:
    """Returns a time limit, elapsed time or remaining time from Slurm's output in seconds.

    Unrecognized text is UNKNOWN, never zero or unlimited.
    """
    value = text.strip()
    keyword = _KEYWORDS.get(value.upper())
    if keyword is not None:
        return keyword
    seconds = _seconds(value)
    return NoTime.UNKNOWN if seconds is None else seconds


def read_memory(text: str) -> int | None:
    """Returns a memory size from Slurm's output (`4000M`, `1.50G`) in MiB, rounded up; None if unparsable.

    A bare number is bytes, as in sacct's MaxRSS. Slurm before 21.08 appends `n` (per node) or `c` (per CPU). A trailing
    `?` marks a value that the job did not specify.
    """
    match = _MEMORY.fullmatch(text.strip())
    if match is None:
        return None
    power = " KMGTPE".index(match[2].upper() or " ")
    return math.ceil(fractions.Fraction(match[1]) * fractions.Fraction(1024**power, 1024**2))


def _seconds(text: str) -> int | None:
    """Converts any of the six time formats to seconds. Returns None for other text."""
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
