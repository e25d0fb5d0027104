"""Checks the rows that `datasets` reads from a CSV or TSV file.

Its reader, pandas, continues a field after a stray quote, and drops the extra fields of some rows. Python's `csv`
divides a file into the same rows, and shows both faults.

A row with more fields than the header makes the file count as damaged. Three faults go unnoticed: a stray opening quote
if the next quote happens to end a field, an unquoted line break, and an extra separator in a row that also lacks a
field. Files inside an archive are not checked, nor is a dataset whose README sets CSV options other than `sep`.
"""

from __future__ import annotations

import csv
import io
import itertools
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.train.titan.own_data import files

QUOTING_HINT = "enclose a text with separators or quotes in quotes, and double those within it; or use JSONL"


def separator_of(file: files.DataFile, column: str | None) -> str:
    """Takes semicolons only for a header that is of no use with commas."""
    if file.format_suffix == ".tsv":
        return "\t"
    header = file.head()[0].lstrip().splitlines()[:1]
    with_commas = next(csv.reader(header), [])
    with_semicolons = next(csv.reader(header, delimiter=";"), [])
    is_undivided = len(with_commas) == 1 < len(with_semicolons)
    return ";" if column not in with_commas and (column in with_semicolons or is_undivided) else ","


def checked(file: files.DataFile, rows: Iterable[Any], separator: str, chunk: int) -> Iterator[Any]:
    """Replaces each row that has a stray quote with a BadRecord. Raises UsageError if others would be wrong too."""
    remaining = iter(rows)
    faults = _faults(file, separator)
    next(faults, None)  # the header's
    while ahead := list(itertools.islice(faults, chunk)):  # before pandas loads these rows
        for fault, row in zip(ahead, remaining, strict=False):
            yield fault or row
    yield from remaining


def _faults(file: files.DataFile, separator: str) -> Iterator[files.BadRecord | None]:
    lines: list[str] = []  # of the current row
    number = 1  # of its first line

    def read_lines() -> Iterator[str]:
        length = 0
        with file.open() as stream:
            for line in files.bounded_lines(io.TextIOWrapper(stream, "utf-8-sig", newline="")):
                length = len(line) + (length if lines else 0)
                if length > files.MAX_RECORD_LENGTH:
                    raise files.too_long(f"{file.path}, line {number}")
                lines.append(line)
                yield line

    csv.field_size_limit(sys.maxsize)
    blanks = " \t\r\n".replace(separator, "")
    columns = 0
    for fields in csv.reader(read_lines(), delimiter=separator):
        if lines[0].strip(blanks):  # pandas skips the others
            columns = columns or len(fields)
            if len(fields) > columns:
                cause = f"the row has {len(fields)} fields, but the header has {columns}"
                raise UsageError(f"{file.path}, line {number}: {cause}", QUOTING_HINT)
            yield _stray_quote(lines, number, separator)
        number += len(lines)
        lines.clear()


def _stray_quote(lines: list[str], number: int, separator: str) -> files.BadRecord | None:
    try:
        next(csv.reader(lines, delimiter=separator, strict=True))
    except csv.Error:
        cause = f"a field starts with a quote, but does not end with its closing quote (from line {number})"
        return files.BadRecord(cause, QUOTING_HINT)
    return None
