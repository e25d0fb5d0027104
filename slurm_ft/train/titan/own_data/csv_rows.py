"""Reads the rows of a CSV or TSV file. Every field is a text, and every row has the fields of the header.

Python's `csv` is the reader, because pandas and pyarrow silently continue a field after its closing quote.
"""

from __future__ import annotations

import csv
import io
import itertools
import zipfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.train.titan.own_data import files, splits

QUOTING_HINT = "enclose a text with separators or quotes in quotes, and double those within it; or use JSONL"
WIDTH_HINT = f"{QUOTING_HINT}. Omit row names with row.names=FALSE in R, or index=False in pandas"
SEPARATORS = {".csv": ",;\t|", ".tsv": "\t"}
"""By suffix, in the order of preference."""

Row = dict[str, str] | files.BadRecord


def matching_name(column: str | None, names: Iterable[str]) -> str | None:
    """Returns the name of the column in a header: `column`, or else the only one that differs by case or spaces."""
    if column is None:
        return None
    fitting = [name for name in names if name.strip().casefold() == column.strip().casefold()]
    if column in fitting:
        return column
    return fitting[0] if len(fitting) == 1 else None


def separator_of(start: str, suffix: str, column: str | None) -> str:
    """Returns the separator with which the header in a file's `start` has the column, or else has several."""
    header = start.lstrip().splitlines()[:1]
    names = {separator: next(csv.reader(header, delimiter=separator), []) for separator in SEPARATORS[suffix]}
    with_column = [separator for separator in names if matching_name(column, names[separator])]
    with_several = [separator for separator in names if len(names[separator]) > 1]
    return (with_column or with_several or list(names))[0]


def has_tables(file: files.DataFile) -> bool:
    """Returns whether it is a CSV or TSV file, or a zip file with one."""
    if file.format_suffix != ".zip":
        return file.kind == "csv"
    members = filter(splits.is_data, file.members())
    return any(files.format_suffix(name) in SEPARATORS for name in members)


def of_file(file: files.DataFile, column: str | None) -> Iterator[Row]:
    """Yields the rows of a file that `has_tables`. Raises UsageError if it is unknown where the next one starts."""
    if file.kind == "archive":
        yield from _of_archive(file, column)
        return
    _, encoding = file.head()
    with io.TextIOWrapper(file.open(), encoding, "surrogateescape", newline="") as stream:
        yield from _rows(stream, str(file.path), file.format_suffix, column)


def _of_archive(file: files.DataFile, column: str | None) -> Iterator[Row]:
    with file.open() as content, zipfile.ZipFile(content) as archive:
        members = [member for member in archive.infolist() if member.file_size and splits.is_data(member.filename)]
        others = [member.filename for member in members if _suffix(member) not in SEPARATORS]
        if others:
            hint = "unpack it, and pass the folder"
            raise UsageError(f"{file.path} has tables, but {others[0]} is not a plain table", hint)
        for member in members:
            with io.TextIOWrapper(archive.open(member), "utf-8-sig", "surrogateescape", newline="") as stream:
                yield from _rows(stream, f"{file.path}/{member.filename}", _suffix(member), column)


def _suffix(member: zipfile.ZipInfo) -> str:
    return Path(member.filename).suffix.lower()


def _rows(stream: io.TextIOWrapper, name: str, suffix: str, column: str | None) -> Iterator[Row]:
    lines = _lines(stream, name)
    start = []
    for line in lines:
        start.append(line)
        if line.strip():
            break
    separator = separator_of("".join(start)[: files.HEAD_BYTES], suffix, column)
    csv.field_size_limit(files.MAX_RECORD_LENGTH)
    reader = csv.reader(itertools.chain(start, lines), delimiter=separator, strict=True)
    header: list[str] = []
    while True:
        number = reader.line_num + 1
        try:
            fields = next(reader)
        except StopIteration:
            return
        except csv.Error as failure:
            cause = f"a field starts with a quote, but does not end with its closing quote ({failure})"
            is_one_line = reader.line_num == number
            if not header or not is_one_line:
                raise UsageError(f"{name}, line {number}: {cause}", QUOTING_HINT) from None
            yield files.BadRecord(f"in line {number}, {cause}", QUOTING_HINT)
            continue
        if not any(field.strip() for field in fields):
            continue
        if not header:
            header = fields
        elif len(fields) == len(header):
            yield dict(zip(reversed(header), reversed(fields), strict=True))  # of equal names, the first counts
        else:
            cause = f"the number of fields is {len(fields)} in line {number}, but {len(header)} in the header"
            yield files.BadRecord(cause, WIDTH_HINT)


def _lines(stream: io.TextIOWrapper, name: str) -> Iterator[str]:
    for number, line in enumerate(files.bounded_lines(stream), 1):
        if len(line) > files.MAX_RECORD_LENGTH:
            raise files.too_long(f"{name}, line {number}")
        yield line
