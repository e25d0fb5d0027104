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
from slurm_ft.util.units import DAY, HOUR, MIB, MINUTE, parse_duration, parse_size, slurm_seconds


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

# Slurm stores minutes in 32 bits and reserves the highest values as sentinels.
_MAX_SECONDS = (2**32 - 3) * MINUTE
_TIME_HINT = "write minutes, h:mm:ss or d-hh:mm:ss, for example 90, 1:30:00 or 2-12:00:00"

_MEMORY = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,18})?)([KMGTPE]?)[nc]?\??", re.IGNORECASE)


def parse_time(text: str) -> int | None:
    """Returns a requested time limit in seconds, or None for no limit. Raises UsageError if it is invalid."""
    requested = text.strip()
    if requested == "-1" or _KEYWORDS.get(requested.upper()) is NoTime.UNLIMITED:
        return None
    seconds = slurm_seconds(requested)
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
    seconds = slurm_seconds(value)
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


def sbatch_time(text: str) -> str:
    """Converts a duration such as `8h` for sbatch's --time. Slurm's own formats are unchanged. Raises UsageError."""
    value = text.strip()
    if value.upper() in ("", "-1", "UNLIMITED", "INFINITE") or slurm_seconds(value) is not None:
        return value
    seconds = math.ceil(parse_duration(text, bare=None))
    if not seconds:
        raise UsageError(f"`{text}` is not a time limit", "UNLIMITED means no limit")
    clock = f"{seconds % DAY // HOUR:02}:{seconds % HOUR // MINUTE:02}:{seconds % MINUTE:02}"
    return f"{seconds // DAY}-{clock}" if seconds >= DAY else clock


def sbatch_memory(text: str) -> str:
    """Converts a size such as `1.5TiB` for sbatch's --mem. Slurm's own formats are unchanged. Raises UsageError."""
    if re.fullmatch(r"([0-9]+([KMGT]B?)?)?", text, re.IGNORECASE):
        return text
    return f"{math.ceil(parse_memory(text) / MIB)}M"


def parse_memory(text: str) -> int:
    """Returns the bytes of a --mem value. A bare number is in MiB. Raises UsageError."""
    return math.ceil(parse_size(text, bare=MIB, binary=True))
