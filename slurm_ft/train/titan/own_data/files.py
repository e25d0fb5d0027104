"""Knows the formats of data files, and opens them. Suffixes may be in upper case."""

from __future__ import annotations

import bz2
import contextlib
import functools
import gzip
import io
import lzma
import os
import re
import tarfile
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow

from slurm_ft.errors import UsageError
from slurm_ft.util.text_files import detect_encoding

KINDS = {
    ".txt": "text", ".text": "text", ".md": "text", ".jsonl": "json", ".ndjson": "json", ".json": "json",
    ".parquet": "parquet", ".csv": "csv", ".tsv": "csv", ".arrow": "arrow", ".zip": "archive", ".tar": "archive",
}  # fmt: skip
COMPRESSIONS: dict[str, Callable[[Path], Any]] = {
    ".gz": gzip.open,
    ".bz2": bz2.open,
    ".xz": lzma.open,
    ".zst": lambda path: io.BufferedReader(pyarrow.input_stream(path, "zstd")),
    ".zstd": lambda path: io.BufferedReader(pyarrow.input_stream(path, "zstd")),
    ".lz4": lambda path: io.BufferedReader(pyarrow.input_stream(path, "lz4")),
}
FORMATS_HINT = "pass a file or folder of .txt, .jsonl or .parquet; the first two may be compressed (.gz, .zst, .xz)"
HEAD_BYTES = 16_384
LISTED_TAR_BYTES = 2**26
"""A tar file has no index, so listing all of it would delay each start."""
MAX_RECORD_LENGTH = 2**28
"""In characters. A record is held in memory several times, and no real document is that long."""


class BadRecord(UsageError):
    """One record is unusable, and the rest of its file can be read."""


def too_long(place: str) -> UsageError:
    hint = "look for missing line breaks or an unclosed quote; put one long text into a .txt file"
    return UsageError(f"{place}: the record is longer than {MAX_RECORD_LENGTH:,} characters", hint)


def bounded_lines(stream: io.TextIOWrapper) -> Iterator[str]:
    """Cuts a line as soon as it is too long for a record."""
    return iter(lambda: stream.readline(MAX_RECORD_LENGTH + 1), "")


@dataclass(frozen=True)
class DataFile:
    """A file of a dataset. `name` is its path within the dataset, which stays the same when that is moved.

    It holds no Path of its own. Those of a large dataset would have the garbage collector search all of torch's objects
    several times.
    """

    folder: Path
    name: str
    size: int
    is_earlier: bool = False
    """Whether a table has the rows that earlier releases have read (earlier/)."""

    @property
    def path(self) -> Path:
        return self.folder / self.name

    @property
    def is_compressed(self) -> bool:
        return os.path.splitext(self.name)[1].lower() in COMPRESSIONS

    @property
    def kind(self) -> str:
        """The kind of its format, or "" if that is unknown."""
        return KINDS.get(self.format_suffix, "")

    @property
    def format_suffix(self) -> str:
        return format_suffix(self.name)

    def open(self) -> Any:
        """Returns a binary stream of the uncompressed content."""
        return COMPRESSIONS[self.path.suffix.lower()](self.path) if self.is_compressed else self.path.open("rb")

    def head(self) -> tuple[str, str]:
        """Returns the start of the text, and its encoding."""
        with self.open() as stream:
            content = stream.read(HEAD_BYTES)
        encoding, _ = detect_encoding(content)
        return content.decode(encoding, "replace"), encoding

    def members(self) -> Iterator[str]:
        """Yields the names in an archive. Damage is left for the reader to report."""
        with self.open() as stream, contextlib.suppress(Exception):
            if self.path.suffix.lower() == ".zip":
                yield from zipfile.ZipFile(stream).namelist()
                return
            with tarfile.open(fileobj=stream, mode="r|") as archive:
                while archive.offset < LISTED_TAR_BYTES and (member := archive.next()):
                    yield member.name

    @functools.cached_property
    def has_lines(self) -> bool:
        """Whether it is text or JSONL. A .json file may instead hold one array, or one indented object."""
        if self.kind == "json" and ".json" in map(str.lower, self.path.suffixes):
            return not re.match(r"\s*(\[|\{\s*\n)", self.head()[0])
        return self.kind in ("text", "json")


def format_suffix(name: str) -> str:
    """Returns the suffix in lower case that precedes that of a compression."""
    stem, suffix = os.path.splitext(name.lower())
    return os.path.splitext(stem)[1] if suffix in COMPRESSIONS else suffix
