"""Finds the data files of a dataset, and opens them.

Suffixes may be in upper case. Of the subsets in a dataset's README, `en` is preferred, then the default subset, and
then the first that is present. A folder from `save_to_disk` is read without its `cache-*.arrow` files.
"""

from __future__ import annotations

import bz2
import contextlib
import functools
import glob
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
import yaml
from datasets.data_files import sanitize_patterns

from slurm_ft.errors import UsageError
from slurm_ft.util import lookup
from slurm_ft.util.text_files import detect_encoding

KINDS = {
    ".txt": "text", ".text": "text", ".jsonl": "json", ".ndjson": "json", ".json": "json", ".parquet": "parquet",
    ".csv": "csv", ".tsv": "csv", ".arrow": "arrow", ".zip": "archive", ".tar": "archive",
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
NOT_DATA = re.compile(
    r"(readme|licen[cs]e|merges|requirements)\.txt|(tokenizer.*|vocab|config|state|dataset_(infos?|dict))\.json"
    r"|cache-[0-9a-f]{16}.*\.arrow",
    re.I,
)
MAYBE_METADATA = (".json", ".csv", ".tsv", ".zip", ".tar")
SPLIT_WORDS = {
    "train": {"train", "training"},
    "validation": {"validation", "valid", "val", "dev"},
    "test": {"test", "testing", "eval", "evaluation"},
}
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
    """A file of a dataset. `name` is its path within the dataset, which stays the same when that is moved."""

    path: Path
    name: str
    size: int

    @property
    def is_compressed(self) -> bool:
        return self.path.suffix.lower() in COMPRESSIONS

    @property
    def kind(self) -> str:
        return _kind(self.path)

    @property
    def format_suffix(self) -> str:
        return _format_suffix(self.path)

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


@dataclass(frozen=True)
class Splits:
    """The files of a dataset by their use. `unused` are data files that belong to neither split."""

    train: list[DataFile]
    validation: list[DataFile]
    unused: list[DataFile]


def _format_suffix(path: Path) -> str:
    name = Path(path.stem) if path.suffix.lower() in COMPRESSIONS else path
    return name.suffix.lower()


def _kind(path: Path) -> str:
    return KINDS.get(_format_suffix(path), "")


@functools.cache  # loaders are built again after a heal, and must divide the same files
def find(path: Path, column: str) -> Splits:
    """Returns the data files of a folder, or a single file. Raises UsageError if there is nothing to train on."""
    try:
        if lookup.is_dir(path):
            splits = _by_card(path) or _by_name(_describe(path, list(_walk(path))), column)
        else:
            splits = Splits(_describe(path.parent, [path]), [], [])
    except (FileNotFoundError, PermissionError) as failure:
        raise UsageError(f"cannot read {failure.filename}: {failure.strerror}", "check its link and mode") from None
    if not splits.train:
        raise UsageError(f"{path} has no training data: it is empty, or of an unknown format", FORMATS_HINT)
    return splits


def _describe(folder: Path, paths: list[Path]) -> list[DataFile]:
    """Returns the files that have a known format and are not empty, in the order of their paths."""
    known = sorted(filter(_kind, set(paths)))
    files = (DataFile(path, os.path.relpath(path, folder), path.stat().st_size) for path in known)
    return [file for file in files if file.size]


def _walk(folder: Path) -> Iterator[Path]:
    """Yields the files below a folder that may hold data."""
    for path in folder.iterdir():
        if path.name.startswith((".", "__", "lost+found")) or NOT_DATA.fullmatch(path.name):
            continue
        if not lookup.is_dir(path):
            yield path
            continue
        is_run_folder = lookup.exists(path / "run.json")
        is_cycle = folder.resolve().is_relative_to(path.resolve())
        if not is_run_folder and not is_cycle:
            yield from _walk(path)


def _card_header(card: Path) -> str | None:
    """Returns the YAML header of a README, if it has one."""
    if not lookup.is_file(card):
        return None
    match = re.match(r"\s*---\n(.*?)\n---", card.read_text("utf-8-sig", "replace"), re.DOTALL)
    return match[1] if match else None


def _by_card(folder: Path) -> Splits | None:
    """Returns the files that the header of a Hugging Face dataset's README lists, if it does."""
    card = folder / "README.md"
    header = _card_header(card)
    if header is None or not re.search(r"^configs:", header, re.MULTILINE):
        return None

    def preference(subset: dict[str, Any]) -> tuple[bool, bool]:
        name = subset.get("config_name")
        return name == "en", name == "default" or bool(subset.get("default"))  # torchtitan reads `en` of C4

    def matching(base: Path, patterns: list[str]) -> list[DataFile]:
        names = (name for pattern in patterns for name in glob.glob(pattern, root_dir=base, recursive=True))
        return _describe(folder, [base / name for name in names])

    try:
        for subset in sorted(yaml.safe_load(header)["configs"], key=preference, reverse=True):
            patterns = sanitize_patterns(subset.get("data_files", []))
            base = folder / subset.get("data_dir", "")
            if train := matching(base, patterns.get("train", [])):  # a download often has only one subset
                return Splits(train, matching(base, patterns.get("validation", [])), [])
    except (yaml.YAMLError, ValueError, TypeError, AttributeError) as failure:
        raise UsageError(f"{card}: its `configs` are invalid: {failure}", "correct or remove the header") from None
    return None


def split_of(name: str) -> str:
    """Returns the first split that a word of this path names, or else "unnamed"."""
    for word in re.split(r"[-._/\d]", name.lower()):
        for split, keywords in SPLIT_WORDS.items():
            if word in keywords:
                return split
    return "unnamed"


def _may_be_metadata(file: DataFile) -> bool:
    suffix = file.path.suffix
    if not suffix.islower() and file.has_lines:  # stored runs train on such a .JSON file
        return False
    return suffix.lower() in MAYBE_METADATA


def _by_name(files: list[DataFile], column: str) -> Splits:
    """Assigns files to splits by the words in their paths."""
    main_size = sum(file.size for file in files if not _may_be_metadata(file))
    groups: dict[str, list[DataFile]] = {name: [] for name in (*SPLIT_WORDS, "unnamed", "metadata")}
    for file in files:
        is_minor = _may_be_metadata(file) and file.size < main_size
        is_metadata = is_minor and not re.search(rf"\b{re.escape(column)}\b", file.head()[0])
        groups["metadata" if is_metadata else split_of(file.name)].append(file)
    held_out = groups["validation"] + groups["test"]
    train = groups["train"]
    # Among many texts, `night-train.txt` is a title.
    is_title = len(train) < len(groups["unnamed"]) and all(file.kind == "text" for file in train)
    if is_title or not train:
        train = train + groups["unnamed"]
    if not train:
        return Splits(held_out, [], groups["metadata"])
    used = {*train, *groups["validation"]}
    return Splits(train, groups["validation"], [file for file in files if file not in used])
