"""Reads the tables of a stored run: pandas divides the rows, and those that it has misread are skipped.

It takes words such as `None` for empty texts, and extra fields at the start of all rows for row names. Python's `csv`
divides a file into the same rows, and shows which of them have a stray quote or lack the column.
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
from slurm_ft.train.notices import warn
from slurm_ft.train.titan.own_data import files
from slurm_ft.train.titan.own_data.csv_rows import QUOTING_HINT, matching_name, separator_of

SAMPLE_ROWS = 1000
"""The first rows, which decide whether a file has row names."""
QUOTED_FIELD = re.compile(r'"[^"]*(?:""[^"]*)*"\s*')


class _Row(NamedTuple):
    """`source` is the row as it is written, from line `line` on."""

    fields: list[str]
    source: str
    line: int

    @property
    def is_empty(self) -> bool:
        return not any(field.strip() for field in self.fields)


def of_builder(file: files.DataFile, builder: Any, column: str | None) -> Any:
    """Returns the rows of the file for which `datasets` has made this builder of CSV files."""
    config = builder.config
    if file.kind != "csv" or _has_own_dialect(config):
        return builder.as_streaming_dataset("train")
    if config.sep == ",":
        config.sep = separator_of(file.head()[0], file.format_suffix, column)
    return _checked(file, builder.as_streaming_dataset("train"), config.sep, config.chunksize, column)


def _has_own_dialect(config: Any) -> bool:
    """Returns whether the dataset's README sets more options for its CSV files than a simple separator."""
    usual = type(config)(sep=config.sep)
    return len(config.sep or "") != 1 or bool(config.pd_read_csv_kwargs != usual.pd_read_csv_kwargs)


def _checked(
    file: files.DataFile, rows: Iterable[Any], separator: str, chunk: int, column: str | None
) -> Iterator[Any]:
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
    sample = list(itertools.islice(rows, SAMPLE_ROWS))
    row_names = _count_row_names(file, header, sample)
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


def _count_row_names(file: files.DataFile, header: _Row, sample: Sequence[_Row]) -> int:
    """Returns how many fields precede those that the header names."""
    if not sample:
        return 0
    extra = len(sample[0].fields) - len(header.fields)
    rows = [row for row in sample if not row.is_empty]
    have_same_width = all(len(row.fields) == len(sample[0].fields) for row in rows)
    if extra <= 0 or not have_same_width:
        return 0
    cause = f"{file.path}, line {sample[0].line}: {_describe_width(sample[0], header)}"
    warn("row_names", f"{cause}; this run goes on without the start of each row, which it takes for a row name")
    return extra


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
