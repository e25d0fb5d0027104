"""Chooses the files of a stored run: any word of a path names a split, and files in doubt are left out."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterator
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.train.titan.own_data import splits
from slurm_ft.train.titan.own_data.files import FORMATS_HINT, DataFile, format_suffix
from slurm_ft.train.titan.own_data.splits import Splits
from slurm_ft.util import lookup

SUFFIXES = (".txt", ".text", ".jsonl", ".ndjson", ".json", ".parquet", ".csv", ".tsv", ".arrow", ".zip", ".tar")
MAYBE_METADATA = (".json", ".csv", ".tsv", ".zip", ".tar")
NOT_DATA = re.compile(
    r"(readme|licen[cs]e|merges|requirements)\.txt|(tokenizer.*|vocab|config|state|dataset_(infos?|dict))\.json"
    r"|cache-[0-9a-f]{16}.*\.arrow",
    re.IGNORECASE,
)


@functools.cache  # loaders are built again after a heal, and must divide the same files
def find(path: Path, column: str) -> Splits:
    """Returns the data files of a folder, or a single file. Raises UsageError if there is nothing to train on."""
    with splits.naming_unreadable():
        if lookup.is_dir(path):
            found = splits.by_card(path, _describe) or _of_folder(path, column)
        else:
            found = Splits(_describe(path.parent, [path]), [], [])
    if not found.train:
        raise UsageError(f"{path} has no training data in a format that this run has begun with", FORMATS_HINT)
    return found


def _of_folder(folder: Path, column: str) -> Splits:
    paths = list(_walk(folder))
    train, validation = _by_name(_describe(folder, paths), column)
    used = {file.path for file in train + validation}
    others = (os.path.relpath(path, folder) for path in paths if path not in used and lookup.is_file(path))
    return Splits(train, validation, splits.describe(folder, filter(splits.is_data, others)))


def _walk(folder: Path) -> Iterator[Path]:
    for path in folder.iterdir():
        if path.name.startswith(splits.HIDDEN) or NOT_DATA.fullmatch(path.name):
            continue
        if not lookup.is_dir(path):
            yield path
        elif splits.holds_data(path):
            yield from _walk(path)


def _describe(folder: Path, paths: list[Path]) -> list[DataFile]:
    known = (path for path in sorted(set(paths)) if format_suffix(path.name) in SUFFIXES)
    files = (DataFile(folder, os.path.relpath(path, folder), path.stat().st_size, is_earlier=True) for path in known)
    return [file for file in files if file.size]


def _split_of(name: str) -> str:
    named = (splits.SPLIT_OF_WORD.get(word) for word in re.split(r"[-._/\d]", name.lower()))
    return next(filter(None, named), "unnamed")


def _may_be_metadata(file: DataFile) -> bool:
    suffix = file.path.suffix
    if not suffix.islower() and file.has_lines:
        return False
    return suffix.lower() in MAYBE_METADATA


def _by_name(files: list[DataFile], column: str) -> tuple[list[DataFile], list[DataFile]]:
    """Returns the files for training and for validation."""
    main_size = sum(file.size for file in files if not _may_be_metadata(file))
    groups: dict[str, list[DataFile]] = {"train": [], "validation": [], "test": [], "unnamed": []}
    for file in files:
        is_minor = _may_be_metadata(file) and file.size < main_size
        is_metadata = is_minor and not re.search(rf"\b{re.escape(column)}\b", file.head()[0])
        if not is_metadata:
            groups[_split_of(file.name)].append(file)
    train = groups["train"]
    is_title = len(train) < len(groups["unnamed"]) and all(file.kind == "text" for file in train)
    if is_title or not train:
        train = train + groups["unnamed"]
    if not train:
        return groups["validation"] + groups["test"], []
    return train, groups["validation"]
