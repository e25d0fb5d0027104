"""Reads the documents of a block. A text file is one document, and so is each record of the other formats.

`datasets` reads the rarer formats only, because it can neither start in the middle of a file nor name a bad line.
"""

from __future__ import annotations

import contextlib
import csv
import glob
import io
import json
import lzma
import random
import re
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import datasets
import pyarrow
from pyarrow import parquet

from slurm_ft.errors import UsageError
from slurm_ft.train.titan.own_data import csv_rows, files
from slurm_ft.train.titan.own_data.blocks import Block
from slurm_ft.train.titan.own_data.earlier import tables as earlier_tables
from slurm_ft.train.titan.own_data.files import FORMATS_HINT, BadRecord, DataFile
from slurm_ft.util import lookup

PIECE_LENGTH = 2**16
"""The characters that are tokenized at once. A tokenizer needs about 150 bytes for each."""
SHUFFLE_LENGTH = 2**21
"""The characters of consecutive records that are shuffled together."""
READ_BYTES = 2**16
MAX_CHARACTER_BYTES = 4
PARQUET_ROWS = 64
MAX_COUNTED_BYTES = 2**32
"""Counting the lines of more than this, to name a bad one, would look like a hang."""
LINE_END = rb"\n|\r(?=[^\n])"
TEXT_CUTS = (LINE_END, rb".(?= )", rb".(?=[^\x80-\xbf])")
"""After a line, a word or a UTF-8 character: the first of these that ends within TEXT_CUT_BYTES."""
TEXT_CUT_BYTES = 256
JSON_HINT = 'each line must be one JSON object, such as {"text": "..."}'


class DocumentPiece(NamedTuple):
    """A part of a document: whether it `starts` or `ends` it, and whether it directly `follows` the previous piece."""

    text: str
    starts: bool
    ends: bool
    follows: bool


def read(block: Block, column: str, salt: str | None, on_bad: Callable[[BadRecord], None]) -> Iterator[DocumentPiece]:
    """Yields a rank's pieces of a block, shuffled unless `salt` is None. Raises UsageError for a damaged file."""
    if block.file.kind == "text":
        with naming_damage(block.file):
            yield from _text_pieces(block, on_bad)
        return
    texts = records(block, lambda record: _text_of(record, column, block.file), on_bad, column)
    if salt is not None:
        texts = _shuffled(texts, random.Random(salt))
    for text in texts:
        start = 0
        while start < len(text):
            end = _piece_end(text, start)
            yield DocumentPiece(text[start:end], starts=start == 0, ends=end == len(text), follows=start > 0)
            start = end


def records(
    block: Block, extract: Callable[[Any], Any], on_bad: Callable[[BadRecord], None], column: str | None = None
) -> Iterator[Any]:
    """Yields `extract(record)` for a rank's records of a block. Columns other than `column` may be missing."""
    with naming_damage(block.file):
        for index, row in enumerate(_rows(block, column)):
            is_blank = isinstance(row, str) and not row.lstrip("\ufeff\x1a").strip()
            if is_blank or not block.takes(index):
                continue
            try:
                yield _parse(row, extract)
            except BadRecord as bad:
                on_bad(BadRecord(f"{_place(block, index)}: {bad.message}", bad.hint))


@contextlib.contextmanager
def naming_damage(file: DataFile) -> Iterator[None]:
    """Turns the errors of a damaged file into a UsageError that names it."""
    try:
        yield
    except MemoryError:
        hint = "split its longest records, convert it to JSONL, or raise the memory limit"
        raise UsageError(f"cannot read {file.path}: a record is too long for this process's memory", hint) from None
    except UnicodeDecodeError as failure:
        raise UsageError(f"cannot read {file.path}: {failure}", "save the file as UTF-8") from None
    except (OSError, EOFError, ValueError, csv.Error, zlib.error, lzma.LZMAError, zipfile.BadZipFile) as failure:
        if isinstance(failure, UsageError) or getattr(failure, "errno", None):  # a storage outage may pass
            raise
        raise UsageError(f"cannot read {file.path}: {failure}", f"replace the file, or {FORMATS_HINT}") from None


def _rows(block: Block, column: str | None) -> Iterator[Any]:
    """Yields each row of a block: a line of JSON, a dict, or a BadRecord."""
    path = block.file.path
    if block.file.has_lines:
        with _open_text(block) as lines:
            for index, line in enumerate(files.bounded_lines(lines)):
                if len(line) > files.MAX_RECORD_LENGTH:
                    raise files.too_long(_place(block, index))
                yield line
    elif block.file.kind == "parquet":
        with parquet.ParquetFile(path, buffer_size=READ_BYTES, pre_buffer=False) as table:
            columns = [column] if column in table.schema_arrow.names else None
            for batch in table.iter_batches(PARQUET_ROWS, [block.row_group], columns, use_threads=False):
                yield from batch.to_pylist()
    elif not block.file.is_earlier and csv_rows.has_tables(block.file):
        yield from csv_rows.of_file(block.file, column)
    elif path.suffix.lower() == ".arrow" and lookup.exists(path.with_name("state.json")):
        # load_dataset refuses the files of save_to_disk.
        with block.file.open() as stream:
            for batch in pyarrow.ipc.open_stream(stream):
                yield from batch.to_pylist()
    else:
        with _in_lower_case(block.file) as readable:
            yield from _rows_of_datasets(block.file, readable, column)


@contextlib.contextmanager
def _in_lower_case(file: DataFile) -> Iterator[Path]:
    """Yields the file's absolute path, or a link to it, because `datasets` ignores files with other suffixes."""
    path = file.path.absolute()
    if file.format_suffix in path.suffixes and path.suffix.islower():
        yield path
        return
    with tempfile.TemporaryDirectory(prefix="slurm-ft-data-") as folder:
        link = Path(folder, path.name.lower())
        link.symlink_to(path)
        yield link


def _rows_of_datasets(file: DataFile, path: Path, column: str | None) -> Any:
    builder = datasets.load_dataset_builder(str(path.parent), data_files=glob.escape(path.name))
    if file.is_earlier and builder.name == "csv":
        return earlier_tables.of_builder(file, builder, column)
    return builder.as_streaming_dataset("train")


def _parse(row: Any, extract: Callable[[Any], Any]) -> Any:
    if isinstance(row, BadRecord):
        raise row
    try:
        # Concatenated files have byte order marks in the middle.
        record = json.loads(row.lstrip("\ufeff"), strict=False) if isinstance(row, str) else row
    except json.JSONDecodeError as failure:
        raise BadRecord(f"invalid JSON ({failure.msg}: character {failure.pos + 1})", JSON_HINT) from None
    if not isinstance(record, dict):
        raise BadRecord("the record is not a JSON object", JSON_HINT)
    try:
        return extract(record)
    except KeyError as missing:
        hint = "name the column of a plain text with --dataset-column, correct the record, or move the file away"
        raise BadRecord(f"there is no column {missing}, only {list(record)!s:.200}", hint) from None


def _text_of(record: dict[str, Any], column: str, file: DataFile) -> str:
    """Returns the text of a record. Raises KeyError if it lacks the column, and BadRecord if that holds no text.

    A table's empty cell is an empty text.
    """
    is_table = file.kind != "json"
    if is_table and column not in record:
        column = csv_rows.matching_name(column, record) or column
    text = record[column]
    if is_table and text is None:
        return ""
    if not isinstance(text, str):
        hint = "correct the record, or name another column with --dataset-column"
        raise BadRecord(f"the column {column!r} holds {text!r:.60}, not a string", hint)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise BadRecord("the text is not valid UTF-8", "save the file as UTF-8") from None
    return text


def _shuffled(texts: Iterator[str], dice: random.Random) -> Iterator[str]:
    """Shuffles the texts within windows of SHUFFLE_LENGTH characters, and leaves out the empty ones."""
    window: list[str] = []
    length = 0
    for text in filter(None, texts):
        window.append(text)
        length += len(text)
        if length >= SHUFFLE_LENGTH:
            yield from sorted(window, key=lambda _: dice.random())  # shuffle() may differ between Python versions
            window.clear()
            length = 0
    yield from sorted(window, key=lambda _: dice.random())


def _piece_end(text: str, start: int) -> int:
    """Returns the end of the piece from `start`: after a word if possible, where tokenizers split anyway."""
    limit = start + PIECE_LENGTH
    if len(text) <= limit:
        return len(text)
    word = re.compile(r".*\w(?=\s)", re.DOTALL).match(text, start + PIECE_LENGTH // 2, limit)
    return word.end() if word else limit


def _text_pieces(block: Block, on_bad: Callable[[BadRecord], None]) -> Iterator[DocumentPiece]:
    """Yields a rank's pieces of a block of a text file, except those with invalid bytes."""
    starts_file = not block.start
    ends_file = block.start is None or _boundary(block.file, block.start + block.size) == block.file.size
    line = 0
    follows = False
    with _open_text(block) as stream:
        for index, (text, is_last) in enumerate(_cut_into_pieces(stream)):
            is_taken = block.takes(index)
            invalid = re.search("[\ud800-\udfff]", text)
            if is_taken and invalid:
                place = _place(block, line + text.count("\n", 0, invalid.start()))
                on_bad(BadRecord(f"{place}: the text is not valid UTF-8", "save the file as UTF-8"))
                is_taken = False
            if is_taken:
                starts = starts_file and index == 0
                ends = ends_file and is_last
                yield DocumentPiece(text, starts, ends, follows)
            follows = is_taken
            line += text.count("\n")


def _cut_into_pieces(stream: io.TextIOWrapper) -> Iterator[tuple[str, bool]]:
    """Yields each piece of a text, and whether it is the last."""
    unused = stream.read(PIECE_LENGTH + 1)  # the extra character shows whether more follows
    while unused:
        end = _piece_end(unused, 0)
        yield unused[:end], end == len(unused)
        unused = unused[end:]
        unused += stream.read(PIECE_LENGTH + 1 - len(unused))


@contextlib.contextmanager
def _open_text(block: Block) -> Iterator[io.TextIOWrapper]:
    """Opens a block as text. Invalid bytes become surrogates, so that their line can be named."""
    file = block.file
    if block.start is None:
        with file.open() as stream:
            yield io.TextIOWrapper(stream, file.head()[1], "surrogateescape")
        return
    limit = block.start + block.size
    start = _boundary(file, block.start, limit)
    is_inside_one_record = file.kind == "json" and start >= limit
    end = start if is_inside_one_record else _boundary(file, limit)
    with pyarrow.OSFile(str(file.path)) as source:
        yield io.TextIOWrapper(source.get_stream(start, end - start), "utf-8-sig", "surrogateescape")


def _boundary(file: DataFile, offset: int, limit: int | None = None) -> int:
    """Returns the first place from `offset` on where a file can be cut. The search for a line ends after `limit`."""
    if offset in (0, file.size):
        return offset
    if file.kind == "text":
        return _text_boundary(file, offset)
    return _line_boundary(file, offset, limit)


def _text_boundary(file: DataFile, offset: int) -> int:
    before = offset - 1  # a cut may follow that byte
    with file.open() as stream:
        stream.seek(before)
        near = stream.read(TEXT_CUT_BYTES)
    for pattern in TEXT_CUTS:
        if cut := re.search(pattern, near, re.DOTALL):
            return before + cut.end()
    return before + len(near)


def _line_boundary(file: DataFile, offset: int, limit: int | None) -> int:
    if not limit:
        hopeless = offset + MAX_CHARACTER_BYTES * files.MAX_RECORD_LENGTH  # the reader refuses a line that gets there
        limit = min(file.size, hopeless)
    with file.open() as stream:
        for position in range(offset - 1, limit, READ_BYTES):
            stream.seek(position)
            content = stream.read(READ_BYTES + 1)
            if b"\n" not in content and b"\r" not in content:  # much faster than the pattern
                continue
            if cut := re.search(LINE_END, content):
                return position + cut.end()
    return file.size


def _place(block: Block, index: int) -> str:
    """Names the file and the line or row of a block's record."""
    path = block.file.path
    if block.row_group:
        footer = parquet.read_metadata(path)
        index += sum(footer.row_group(earlier).num_rows for earlier in range(block.row_group))
    if block.start and block.start > MAX_COUNTED_BYTES:
        return f"{path}, line {index + 1} after byte {_boundary(block.file, block.start)}"
    if block.start:
        with _open_text(Block(block.file, block.start, start=0)) as before:
            index += sum(text.count("\n") for text in iter(lambda: before.read(READ_BYTES), ""))
    return f"{path}, {'line' if block.file.has_lines else 'row'} {index + 1}"
