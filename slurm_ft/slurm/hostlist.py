"""Expands and compresses Slurm hostlists such as `node[001-003],login`.

`expand` accepts slightly more than Slurm 22.05: text after the last bracket (`r[0-1]-ib`), and three bracket groups in
left-to-right order (Slurm orders those differently). It rejects what Slurm silently misreads: an unclosed bracket, a
range without an end, or a space inside brackets. Slurm expands the output of `compress` to the same names in the same
order.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Sequence

from slurm_ft.errors import HostlistError

MAX_HOSTS = 65_536
"""Longer hostlists are treated as typos. Slurm has the same limit for a single range."""

_SEPARATORS = ", \t\r\n"
_HINT_FORM = "use Slurm's hostlist syntax, for example node[001-004,007],login1"
# Slurm counts in 64 bits; 18 digits are always safe.
_RANGE = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18}))?")
_NUMBERED = re.compile(r"(.*?)([0-9]{1,18})", re.DOTALL)
_UNWRITABLE = re.compile(r"[][, \t\r\n]")


def expand(text: str) -> list[str]:
    """Returns the names in a hostlist, keeping order and duplicates; [] for blank text.

    Raises HostlistError if the text is malformed or expands to more than MAX_HOSTS names.
    """
    names: list[str] = []
    for start, part in _parts(text):
        names.extend("".join(segments) for segments in itertools.product(*_groups(text, start, part)))
        _check_size(text, start, len(names))
    return names


def compress(hosts: Sequence[str]) -> str:
    """Returns the hostlist for these names, keeping order and duplicates.

    Only adjacent names are merged, so sort first for the shortest result. Raises HostlistError for a name that is empty
    or contains a comma, space or bracket.
    """
    for position, host in enumerate(hosts, 1):
        if not host or _UNWRITABLE.search(host):
            raise HostlistError(
                f"Name {position} of {len(hosts)}, {host!r}, is not valid in a hostlist.",
                "node names must not be empty or contain commas, spaces or brackets",
            )
    pairs = itertools.groupby(map(_split_number, hosts), key=lambda pair: (pair[0], bool(pair[1])))
    return ",".join(_format_group(prefix, [number for _, number in run]) for (prefix, _), run in pairs)


def _error(text: str, position: int, problem: str, hint: str = _HINT_FORM) -> HostlistError:
    shown = text if len(text) <= 120 else text[:117] + "..."
    return HostlistError(f"Hostlist {shown!r} is invalid at character {position + 1}: {problem}.", hint)


def _parts(text: str) -> Iterator[tuple[int, str]]:
    """Splits at separators outside brackets and yields (position, part)."""
    start = 0
    opened = -1
    for position, char in enumerate(text):
        if char == "[":
            if opened >= 0:
                raise _error(text, position, "a bracket inside brackets")
            opened = position
        elif char == "]":
            if opened < 0:
                raise _error(text, position, "a closing bracket that was never opened")
            opened = -1
        elif opened < 0 and char in _SEPARATORS:
            if position > start:
                yield start, text[start:position]
            start = position + 1
    if opened >= 0:
        raise _error(text, opened, "a bracket that is never closed")
    if start < len(text):
        yield start, text[start:]


def _groups(text: str, start: int, part: str) -> Iterator[Sequence[str]]:
    """Yields the alternatives for each segment of `part`: one for plain text, several for a bracket group."""
    position = start
    size = 1
    # Brackets are balanced and not nested here, so odd-numbered segments are bracket contents.
    for number, segment in enumerate(re.split(r"[][]", part)):
        if number % 2:
            numbers = _numbers(text, position, segment)
            size *= len(numbers)
            _check_size(text, start, size)
            yield numbers
        elif segment:
            yield (segment,)
        position += len(segment) + 1


def _numbers(text: str, position: int, group: str) -> list[str]:
    """Returns the zero-padded numbers in one bracket group."""
    numbers: list[str] = []
    for item in group.split(","):
        low, high = _bounds(text, position, item)
        _check_size(text, position, len(numbers) + int(high) - int(low) + 1)
        numbers.extend(f"{value:0{len(low)}d}" for value in range(int(low), int(high) + 1))
        position += len(item) + 1
    return numbers


def _bounds(text: str, position: int, item: str) -> tuple[str, str]:
    match = _RANGE.fullmatch(item)
    if match is None:
        problem = f"{item!r} is neither a number nor a range" if item else "a number is missing"
        raise _error(text, position, problem)
    low = match[1]
    high = match[2] or match[1]
    if int(low) > int(high):
        raise _error(text, position, f"the range {item} is descending", f"write {high}-{low}")
    return low, high


def _check_size(text: str, position: int, size: int) -> None:
    if size > MAX_HOSTS:
        raise _error(text, position, f"it expands to at least {size:,} nodes; the limit is {MAX_HOSTS:,}")


def _split_number(host: str) -> tuple[str, str]:
    """Splits a name into its prefix and trailing digits, which may be empty."""
    match = _NUMBERED.fullmatch(host)
    return (match[1], match[2]) if match else (host, "")


def _format_group(prefix: str, numbers: Sequence[str]) -> str:
    """Formats adjacent names that share a prefix, with brackets if there are several numbers."""
    if len(numbers) == 1 or not numbers[0]:
        return ",".join(prefix + number for number in numbers)
    return f"{prefix}[{','.join(_ranges(numbers))}]"


def _ranges(numbers: Sequence[str]) -> Iterator[str]:
    """Merges consecutive numbers into ranges where that preserves their zero padding."""
    start = 0
    for end in range(1, len(numbers) + 1):
        low = numbers[start]
        if end < len(numbers) and numbers[end] == f"{int(low) + end - start:0{len(low)}d}":
            continue
        yield low if end - start == 1 else f"{low}-{numbers[end - 1]}"
        start = end
