"""Parses the durations, sizes and rates in options, settings and variables. Invalid text raises UsageError."""

from __future__ import annotations

import contextlib
import re

from slurm_ft.errors import UsageError

MINUTE = 60
HOUR = 3600
DAY = 86400
MIB = 1024**2

_NUMBER = r"([0-9]{1,18}(?:\.[0-9]*)?|\.[0-9]+)\s*"
_SECONDS = {
    **dict.fromkeys(("ms", "msec"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), MINUTE),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), HOUR),
    **dict.fromkeys(("d", "day", "days"), DAY),
    **dict.fromkeys(("w", "week", "weeks"), 7 * DAY),
    **dict.fromkeys(("y", "year", "years"), 365 * DAY),
}
_DURATION_PART = rf"{_NUMBER}({'|'.join(_SECONDS)})(?![a-z])\s*"
_SLURM_TIME = re.compile(r"(?:([0-9]{1,10})-)?([0-9]{1,10})(?::([0-9]{1,10}))?(?::([0-9]{1,10}))?")
_PREFIX = r"(?:([KMGTP])(i?))?"
_PREFIX_POWERS = {"K": 1, "M": 2, "G": 3, "T": 4, "P": 5}
_COUNT_EXPONENTS = {"K": 3, "M": 6, "B": 9, "T": 12}


def parse_duration(text: str, bare: float | None = 1.0) -> float:
    """Returns the seconds in `350ms`, `15m`, `1h30m` or one of Slurm's formats, such as `7-00:00:00`.

    `bare` is the unit, in seconds, of a number without one. None rejects such a number.
    """
    value = text.strip().lower()
    if re.fullmatch(f"(?:{_DURATION_PART})+", value):
        return sum(float(number) * _SECONDS[unit] for number, unit in re.findall(_DURATION_PART, value))
    if not value.isdigit():  # Slurm would take a bare number for minutes
        seconds = slurm_seconds(value)
        if seconds is not None:
            return float(seconds)
    with contextlib.suppress(ValueError):
        if bare is not None and float(value) >= 0:
            return float(value) * bare
    raise UsageError(f"`{text}` is not a duration", "write for example 90s, 15m, 1h30m or 2-12:00:00")


def slurm_seconds(text: str) -> int | None:
    """Converts any of sbatch's six time formats to seconds. Returns None for other text."""
    match = _SLURM_TIME.fullmatch(text)
    if match is None:
        return None
    days, *fields = match.groups()
    numbers = [int(field) for field in fields if field is not None]
    starts_with_hours = days is not None or len(numbers) == 3
    units = [HOUR, MINUTE, 1] if starts_with_hours else [MINUTE, 1]
    return int(days or 0) * DAY + sum(number * unit for number, unit in zip(numbers, units, strict=False))


def parse_size(text: str, bare: int | None = None, binary: bool = False) -> float:
    """Returns the bytes in `80GB` (powers of 1000), or in `80GiB`, `80Gi` or Slurm's `80G` (powers of 1024).

    `bare` is the unit, in bytes, of a number without one. None rejects such a number. With `binary`, `80GB` also counts
    in powers of 1024, as it does for sbatch.
    """
    if match := re.fullmatch(rf"{_NUMBER}{_PREFIX}(B?)", text.strip(), re.IGNORECASE | re.ASCII):
        number, prefix, infix, suffix = match.groups()
        if prefix or suffix:
            is_decimal = bool(suffix) and not infix and not binary
            return float(number) * _factor(prefix, binary=not is_decimal)
        if bare is not None:
            return float(number) * bare
    raise UsageError(f"`{text}` is not a size", "write for example 500MB, 80GB or 1.5TiB")


def parse_count(text: str) -> float:
    """Returns the number in `350M`, `8B`, `1.2T` or `8e9`. B is a billion."""
    match = re.fullmatch(rf"{_NUMBER}(?:([KMBT])|E([0-9]{{1,2}}))?", text.strip().upper())
    if match is None:
        raise UsageError(f"`{text}` is not a count", "write for example 350M, 8B or 70.6B")
    number, suffix, exponent = match.groups()
    if exponent is None:
        exponent = _COUNT_EXPONENTS.get(suffix, 0)
    return float(f"{number}e{exponent}")


def parse_rate(text: str) -> float:
    """Returns the bytes per second in `50GB/s`, or in a bit rate: `400Gb/s`, `400Gbit/s` or `400Gbps`."""
    hint = "write bytes as in 50GB/s, or bits as in 400Gb/s"
    pattern = rf"{_NUMBER}{_PREFIX}(b|bits?|bytes?)(/s|/sec|ps)"
    match = re.fullmatch(pattern, text.strip(), re.IGNORECASE | re.ASCII)
    if match is None:
        raise UsageError(f"`{text}` is not a rate", hint)
    number, prefix, infix, unit, per = match.groups()
    # In gb/s and GBPS the case of the B carries no information, and a wrong guess is off by a factor of 8.
    is_all_lowercase = prefix in ("m", "g", "t", "p") and unit == "b" and per != "ps"
    is_all_uppercase = unit + per == "BPS"
    if is_all_lowercase or is_all_uppercase:
        raise UsageError(f"`{text}` can mean bits or bytes", hint)
    in_bits = unit == "b" or unit.lower().startswith("bit")
    return float(number) * _factor(prefix, bool(infix)) / (8 if in_bits else 1)


def _factor(prefix: str | None, binary: bool) -> float:
    if prefix is None:
        return 1.0
    base = 1024.0 if binary else 1000.0
    return base ** _PREFIX_POWERS[prefix.upper()]


def format_bytes(count: float) -> str:
    """Formats a size in powers of 1000, as in `1.5 GB`."""
    for unit, size in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= size:
            return f"{count / size:.1f} {unit}"
    return f"{count:.0f} B"
