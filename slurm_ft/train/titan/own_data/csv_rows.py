"""Checks the rows that `datasets` reads from a CSV or TSV file.

Its reader, pandas, continues a field after a stray quote, drops the extra fields of some rows, and takes those of the
first row for row names. Python's `csv` divides a file into the same rows, and shows these faults.

A row with too many fields makes the file count as damaged. Three faults go unnoticed: a stray opening quote if the next
quote happens to end a field, an unquoted line break in the first column, and an extra separator in a row that also
lacks a field. Files inside an archive are not checked, nor is a dataset whose README sets CSV options other than `sep`.
"""

from __future__ import annotations

import csv
import io
import itertools
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from slurm_ft.errors import UsageError
from slurm_ft.train.titan.own_data import files

QUOTING_HINT = "enclose a text with separators or quotes in quotes, and double those within it; or use JSONL"
ROW_NAMES_HINT = (
    "if the rows start with their names, write the file with row.names=FALSE in R or index=False in pandas; "
    f"otherwise {QUOTING_HINT}"
)
SAMPLE_ROWS = 1000
"""The first rows, which decide whether a file has row names."""
QUOTED_FIELD = re.compile(r'"[^"]*(?:""[^"]*)*"\s*')
NUMBER_OR_DATE = re.compile(r"\d[-\d.: T+]*")
ID_COLUMN = re.compile(r"(.*[\W_])?(id|idx|index|number)", re.IGNORECASE)


class _Row(NamedTuple):
    """`source` is the row as it is written, from line `line` on."""

    fields: list[str]
    source: str
    line: int

    @property
    def is_empty(self) -> bool:
        return not any(field.strip() for field in self.fields)


def matching_name(column: str | None, names: Iterable[str]) -> str | None:
    """Returns the name of the column in a header: `column`, or else the only one that differs by case or spaces."""
    if column is None:
        return None
    fitting = [name for name in names if name.strip().casefold() == column.strip().casefold()]
    if column in fitting:
        return column
    return fitting[0] if len(fitting) == 1 else None


def separator_of(file: files.DataFile, column: str | None) -> str:
    """Returns a file's separator. It is a semicolon only if the header is of no use with commas."""
    if file.format_suffix == ".tsv":
        return "\t"
    header = file.head()[0].lstrip().splitlines()[:1]
    with_commas = next(csv.reader(header), [])
    with_semicolons = next(csv.reader(header, delimiter=";"), [])
    if matching_name(column, with_commas):
        return ","
    if matching_name(column, with_semicolons):
        return ";"
    only_semicolons_divide = len(with_commas) == 1 and len(with_semicolons) > 1
    return ";" if only_semicolons_divide else ","


def checked(file: files.DataFile, rows: Iterable[Any], separator: str, chunk: int, column: str | None) -> Iterator[Any]:
    """Replaces each row whose `column` is misread with a BadRecord. Raises UsageError if others would be wrong too.

    If `column` is None, all columns count.
    """
    remaining = iter(rows)
    faults = _faults(file, separator, column)
    while ahead := list(itertools.islice(faults, chunk)):  # before pandas loads these rows
        for fault, row in zip(ahead, remaining, strict=False):
            yield row if fault is None else fault
    yield from remaining


def _faults(file: files.DataFile, separator: str, column: str | None) -> Iterator[files.BadRecord | None]:
    """Yields for each row after the header its fault, or None. Raises UsageError for a row with too many fields."""
    rows = _rows(file, separator)
    header = next(rows, None)
    if header is None:
        return
    _check_separator(file, header, separator, column)
    sample = list(itertools.islice(rows, SAMPLE_ROWS))
    row_names = _count_row_names(file, header, sample, separator)
    width = row_names + len(header.fields)
    name = matching_name(column, header.fields)
    position = None if name is None else row_names + header.fields.index(name)
    for row in itertools.chain(sample, rows):
        if len(row.fields) > width:
            raise UsageError(f"{file.path}, line {row.line}: {_describe_width(row, header)}", QUOTING_HINT)
        ends_before_column = position is not None and len(row.fields) <= position
        if _has_harmful_quote(row, separator, width, position):
            cause = f"a field starts with a quote, but does not end with its closing quote (from line {row.line})"
            yield files.BadRecord(cause, QUOTING_HINT)
        elif ends_before_column and not row.is_empty:
            cause = f"{_describe_width(row, header)}, as after an unquoted line break (line {row.line})"
            yield files.BadRecord(cause, QUOTING_HINT)
        else:
            yield None


def _check_separator(file: files.DataFile, header: _Row, separator: str, column: str | None) -> None:
    """Raises UsageError for a header that only has the column if it is divided in another way."""
    if len(header.fields) > 1 or matching_name(column, header.fields):
        return
    for other in ",\t|".replace(separator, ""):
        if matching_name(column, header.fields[0].split(other)):
            hint = "use commas in a .csv file, and tabs in a .tsv file"
            raise UsageError(f"{file.path} is separated by {other!r} instead of {separator!r}", hint)


def _describe_width(row: _Row, header: _Row) -> str:
    fields = "1 field" if len(row.fields) == 1 else f"{len(row.fields)} fields"
    return f"the row has {fields}, but the header has {len(header.fields)}"


def _rows(file: files.DataFile, separator: str) -> Iterator[_Row]:
    """Yields the rows that pandas reads too, beginning with the header."""
    lines: list[str] = []  # of the current row
    number = 1  # of its first line

    def read_lines() -> Iterator[str]:
        length = 0
        with file.open() as stream:
            for line in files.bounded_lines(io.TextIOWrapper(stream, "utf-8-sig", newline="")):
                if not lines:  # a new row begins
                    length = 0
                length += len(line)
                if length > files.MAX_RECORD_LENGTH:
                    raise files.too_long(f"{file.path}, line {number}")
                lines.append(line)
                yield line

    csv.field_size_limit(sys.maxsize)
    blanks = " \t\r\n".replace(separator, "")
    for fields in csv.reader(read_lines(), delimiter=separator):
        if lines[0].strip(blanks):  # pandas skips the others
            yield _Row(fields, "".join(lines), number)
        number += len(lines)
        lines.clear()


def _count_row_names(file: files.DataFile, header: _Row, sample: Sequence[_Row], separator: str) -> int:
    """Returns how many fields precede those that the header names. Raises UsageError if that is in doubt."""
    if not sample:
        return 0
    extra = len(sample[0].fields) - len(header.fields)
    rows = [row for row in sample if not row.is_empty]
    have_same_width = all(len(row.fields) == len(sample[0].fields) for row in rows)
    if extra <= 0 or not have_same_width:
        return 0
    if not _start_with_names(rows, header, separator, extra):
        cause = f"{_describe_width(sample[0], header)}, so the rows have either names or an extra separator"
        raise UsageError(f"{file.path}, line {sample[0].line}: {cause}", ROW_NAMES_HINT)
    return extra


def _start_with_names(rows: Sequence[_Row], header: _Row, separator: str, extra: int) -> bool:
    """Tells row names from a text that is cut at an unquoted separator, such as `Hello, world`.

    The row names of R and pandas need no name in the header. They are accepted if the file shows that it quotes its
    texts, or if they are numbers or dates and nothing suggests a cut text.
    """
    if not any(row.fields[-1] for row in rows):  # each row only ends with a separator
        return False
    quotes_strings = all(row.source.startswith('"') for row in (header, *rows))
    quotes_separators = any(separator in field for row in rows for field in row.fields)
    if quotes_strings or quotes_separators:
        return True

    are_numbered = all(NUMBER_OR_DATE.fullmatch(row.fields[0]) for row in rows)
    if not are_numbered:
        return False
    has_cut_sentence = separator != "\t" and any(field.startswith(" ") for row in rows for field in row.fields)
    if has_cut_sentence:
        return False
    if not ID_COLUMN.fullmatch(header.fields[0]):
        return True
    # The numbers may be the header's first column, unless that has other values that can be IDs.
    other_ids = {row.fields[extra] for row in rows if " " not in row.fields[extra]}
    return _can_be_ids(other_ids, len(rows))


def _can_be_ids(values: set[str], rows: int) -> bool:
    """Returns whether the distinct values of a column are all numbers, or differ in each of several rows."""
    if not values:
        return False
    are_unique = rows > 1 and len(values) == rows
    return are_unique or all(map(str.isdigit, values))


def _has_harmful_quote(row: _Row, separator: str, width: int, position: int | None) -> bool:
    """Returns whether a stray quote has changed the field at `position`, or has swallowed other fields or rows."""
    if '"' not in row.source:
        return False
    pieces = iter(row.source.split(separator))
    for index, field in enumerate(row.fields):
        written = separator.join(itertools.islice(pieces, field.count(separator) + 1))
        is_stray = written.startswith('"') and not QUOTED_FIELD.fullmatch(written)
        if not is_stray:
            continue
        swallowed_a_row = "\n" in field or "\r" in field
        swallowed_a_field = separator in field and len(row.fields) < width
        if swallowed_a_row or swallowed_a_field or position in (None, index):
            return True
    return False
