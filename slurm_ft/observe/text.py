"""Formats tables, durations, hostlists and exit codes for display.

Widths are in terminal cells: a CJK character takes two, a combining mark none. Pass all text from files through
`clean`, so that a node name or a traceback cannot move the cursor or break a table.
"""

from __future__ import annotations

import math
import re
import textwrap
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime

from slurm_ft.errors import (
    EXIT_DONE,
    EXIT_FAILED,
    EXIT_LAUNCH,
    EXIT_PERMANENT,
    EXIT_TRY_AGAIN,
    EXIT_USAGE,
    STOP_CODES,
    HostlistError,
    UsageError,
)
from slurm_ft.slurm.hostlist import compress
from slurm_ft.util.processes import signal_name

NOTHING = "-"
ELLIPSIS = "…"
COLORS = {"good": "\x1b[32m", "warn": "\x1b[33m", "bad": "\x1b[31m", "dim": "\x1b[2m"}
RESET = "\x1b[0m"
COLOR_CODE = re.compile(r"\x1b\[[\d;]*m")


def clean(text: object) -> str:
    """Returns `text` on one line and without colors, with other control characters replaced by `?`."""
    line = re.sub(r"[\t\r\n]+", " ", COLOR_CODE.sub("", str(text)))
    return "".join("?" if unicodedata.category(char) in ("Cc", "Cs") else char for char in line)


def words(text: str) -> list[str]:
    """Splits a message into words and node names."""
    return [word.rstrip(".") for word in re.findall(r"[\w.-]+", text)]


def width(text: str) -> int:
    """Returns the width of `text` in terminal cells."""
    return sum(_cells(char) for char in text)


def _cells(char: str) -> int:
    if char.isascii():
        return 1
    if unicodedata.combining(char) or unicodedata.category(char) in ("Mn", "Me", "Cf"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1


def wrap(text: str, cells: int, indent: int) -> list[str]:
    """Wraps `text` to a width of `cells`, indenting continuation lines. Text that fits is unchanged."""
    if width(text) <= cells or cells <= 2 * indent:
        return [fit(text, cells)]
    lines = textwrap.wrap(text, cells, subsequent_indent=" " * indent, drop_whitespace=True)
    return [fit(line, cells) for line in lines]


def wrap_all(lines: Iterable[str], cells: int) -> list[str]:
    """Wraps each line for a screen of this width."""
    return [part for line in lines for part in wrap(line, cells, 2)]


def fit(text: str, cells: int) -> str:
    """Truncates `text` to a width of `cells`, with an ellipsis."""
    if width(text) <= cells:
        return text
    chars = []
    used = 0
    for char in text:
        used += _cells(char)
        if used > cells - 1:
            break
        chars.append(char)
    return "".join(chars) + ELLIPSIS if cells > 0 else ""


def pad(text: str, cells: int, right: bool = False) -> str:
    blanks = " " * max(0, cells - width(text))
    return blanks + text if right else text + blanks


def table(
    columns: Sequence[str], rows: Iterable[Sequence[str]], right: Iterable[str] = (), header: bool = True
) -> list[str]:
    """Formats a table like squeue's. Columns named in `right` are right-aligned. Lines have no trailing spaces."""
    body = [[clean(cell) for cell in row] for row in rows]
    lines = ([list(columns)] if header else []) + body
    widths = [max((width(line[i]) for line in lines), default=0) for i in range(len(columns))]
    numeric = set(right)
    return [
        " ".join(pad(cell, cells, name in numeric) for cell, cells, name in zip(line, widths, columns, strict=True))
        .rstrip()
        for line in lines
    ]  # fmt: skip


def paint(text: str, color: str, on: bool) -> str:
    return f"{COLORS[color]}{text}{RESET}" if on and color in COLORS else text


def plural(count: int, word: str) -> str:
    return f"{count} {word}" if count == 1 else f"{count} {word}s"


def number(value: float | None, digits: int) -> str:
    return NOTHING if value is None else f"{value:.{digits}f}"


def loss_text(loss: float | None) -> str:
    return f"{loss:.4g}" if loss is not None and abs(loss) >= 1e6 else number(loss, 4)


def finite(value: float | None) -> float | None:
    """Returns None for NaN and infinity, which JSON cannot represent."""
    return value if value is not None and math.isfinite(value) else None


def rounded(value: float | None) -> float | None:
    """Rounds to three decimals for JSON. Returns None for NaN and infinity."""
    return None if finite(value) is None or value is None else round(value, 3)


def short(seconds: float) -> str:
    """Formats a recovery time: `0.4ms`, `0.02s`, `1.4s`, `95s`."""
    if seconds < 0.01:
        return f"{1000 * seconds:.1f}ms"
    if seconds < 0.1:
        return f"{seconds:.2f}s"
    return f"{seconds:.1f}s" if seconds < 60 else f"{seconds:.0f}s"


def elapsed(seconds: float | None) -> str:
    """Formats a duration as squeue does: `1:05`, `2:00:00`, `1-02:00:00`."""
    if seconds is None:
        return NOTHING
    minutes, second = divmod(max(0, int(seconds)), 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    if days:
        return f"{days}-{hour:02}:{minute:02}:{second:02}"
    return f"{hour}:{minute:02}:{second:02}" if hour else f"{minute}:{second:02}"


def iso(t: float | None) -> str | None:
    """Formats a Unix time as ISO 8601 in UTC, with milliseconds. Returns None if it is out of range."""
    if t is None:
        return None
    try:
        return datetime.fromtimestamp(t, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except (ValueError, OverflowError, OSError):
        return None


def hostlist(hosts: Sequence[str]) -> str:
    """Formats node names as a Slurm hostlist, or joins them with commas if they cannot be compressed."""
    try:
        return compress([str(host) for host in hosts]) or NOTHING
    except HostlistError:
        return ",".join(map(str, hosts)) or NOTHING


SELECTOR = re.compile(r"\d{1,6}(-\d{1,6})?(,\d{1,6}(-\d{1,6})?)*")


def selected(selector: str) -> frozenset[int]:
    """Parses a replica selector such as `1,3,5-8`. Raises UsageError if it is invalid."""
    if not SELECTOR.fullmatch(selector):
        raise UsageError(f"invalid replica selector `{selector}`", "use a number or a list, such as 2 or 1,3,5-8")
    replicas: set[int] = set()
    for part in selector.split(","):
        first, _, last = part.partition("-")
        replicas.update(range(int(first), int(last or first) + 1))
    return frozenset(replicas)


def pick(columns: Sequence[str], wanted: str | None) -> list[str]:
    """Parses `--format`: `A,B` selects these columns, and `+A` adds to the default `columns`."""
    if not wanted:
        return list(columns)
    names = [name.strip().upper() for name in wanted.removeprefix("+").split(",") if name.strip()]
    return [*columns, *names] if wanted.startswith("+") else names


def cells(columns: Sequence[str], values: Mapping[str, str]) -> list[str]:
    """Returns the values of `columns` in order. Raises UsageError for an unknown column."""
    unknown = [name for name in columns if name not in values]
    if unknown:
        raise UsageError(f"unknown column `{unknown[0]}`", f"columns: {', '.join(values)}")
    return [values[name] for name in columns]


EXIT_MEANINGS = {
    EXIT_DONE: "done",
    EXIT_FAILED: "the training failed",
    EXIT_USAGE: "invalid options or configuration",
    EXIT_TRY_AGAIN: "unfinished, needs another job to continue",
    EXIT_PERMANENT: "permanent failure, do not requeue",
    EXIT_LAUNCH: "Slurm or the local launcher could not start the run",
}


def exit_meaning(code: int | None) -> str:
    """Describes the exit code of a run. All views take their word for its outcome from here."""
    if code is None:
        return "still running"
    if code in EXIT_MEANINGS:
        return EXIT_MEANINGS[code]
    if code in STOP_CODES:
        return "stopped"
    return f"terminated by {signal_name(code - 128)}" if 128 < code < 193 else "the program's own exit code"


UNITS = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))


def span(seconds: float) -> str:
    """Formats a duration in its two largest units: `2.4 s`, `3 min 20 s`, `1 d 6 h`."""
    if seconds < 10:
        return f"{seconds:.1f} s" if seconds >= 0.1 else f"{1000 * max(0.0, seconds):.0f} ms"
    remaining = round(seconds)
    parts = []
    for size, unit in UNITS:
        count, remaining = divmod(remaining, size)
        parts.append(f"{count} {unit}" if count else "")
    first = next(index for index, part in enumerate(parts) if part)
    return " ".join(filter(None, parts[first : first + 2]))


def utc_time(t: float | None) -> str:
    """Formats a Unix time like `2025-01-31 12:00:00 UTC`."""
    timestamp = iso(t)
    return "an unknown time" if timestamp is None else f"{timestamp[:10]} {timestamp[11:19]} UTC"
