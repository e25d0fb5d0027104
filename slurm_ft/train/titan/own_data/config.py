"""Applies `--dataset-path` to a config, and checks the data before any training."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NoReturn

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.titan.fields import convert
from slurm_ft.train.titan.own_data import csv_rows, files, records, splits
from slurm_ft.train.titan.own_data.blocks import Block, row_groups
from slurm_ft.train.titan.own_data.loader import FileLoader, find
from slurm_ft.train.titan.text_loader import TextLoader
from slurm_ft.util import lookup

CHECK_SECONDS = 10.0
"""How long `--check` reads."""
START_RECORDS = 100
"""What each start of a rank reads. A count, because all ranks must come to the same result."""
LISTED_ARCHIVES = 8
LARGE_COMPRESSED_BYTES = 2**30
CODEC_PACKAGES = {".zst": "zstandard", ".zstd": "zstandard", ".lz4": "lz4"}


def set_path(loader: Any, path: str, is_earlier: bool) -> None:
    """Points the config's own loader at `path`. A chat loader passes it to `datasets`, which takes no plain file."""
    if upstream.chat_function(loader) and not _is_repository(loader, Path(path)):
        found = find(path, "", is_earlier)
        train = found.train
        _warn_of_unused_files(path, found.validation + found.unused)
        _check_chat_formats(path, train)
        upstream.set_data_files(loader, train[0].kind, [str(file.path) for file in train], **_csv_options(train))
    else:
        upstream.set_dataset_path(loader, path)


def _csv_options(train: list[files.DataFile]) -> dict[str, Any]:
    """Returns the options with which `datasets` reads these files. Raises UsageError if their separators differ."""
    separators = set()
    for file in train:
        if file.kind == "csv":
            with records.naming_damage(file):
                separators.add(csv_rows.separator_of(file.head()[0], file.format_suffix, None))
        if len(separators) > 1:
            hint = "this config reads only one format: save all files alike"
            raise UsageError(f"{file.path} has another separator than {train[0].path}", hint)
    options: dict[str, Any] = {}
    if separators and not train[0].is_earlier:
        options["na_filter"] = False  # pandas would take texts such as `None` for missing values
    if separators - {","}:
        options["sep"] = separators.pop()
    return options


def _check_chat_formats(path: str, train: list[files.DataFile]) -> None:
    """Raises UsageError unless `datasets` can read all these files for a chat loader."""
    kinds = sorted({file.kind for file in train})
    if len(kinds) > 1:
        hint = "pass one file, or a folder with one format"
        raise UsageError(f"{path} mixes {' and '.join(kinds)} files, but this config reads only one format", hint)
    if kinds == ["archive"]:
        raise UsageError(f"this config cannot read the archive {train[0].path}", "unpack it, and pass the folder")
    for file in train:
        package = CODEC_PACKAGES.get(file.path.suffix.lower())
        if package and not find_spec(package):
            hint = f"decompress it, or run `pip install {package}`"
            raise UsageError(f"this config needs the package {package} to read {file.path}", hint)


def _is_repository(loader: Any, path: Path) -> bool:
    """Returns whether `datasets` can load `path` in place of a chat loader's dataset. Only a README defines subsets."""
    if upstream.subset(loader) and not _defines_subsets(path / "README.md"):
        return False
    return upstream.reads_repository(loader) and lookup.is_dir(path)


def _defines_subsets(card: Path) -> bool:
    return lookup.is_file(card) and b"config_name" in card.read_bytes()


def use_files(
    config: Any, path: str, column: str | None, seed: int | None, is_thorough: bool, is_earlier: bool
) -> None:
    """Replaces a stock loader of plain text. Any other stays, since it knows its records. Raises UsageError."""
    loader = config.dataloader
    if type(loader) is TextLoader.Config or upstream.reads_plain_text(loader, "train"):
        _replace_loaders(config, getattr(loader, "dataset_path", path), column or "text", is_thorough, is_earlier)
        if seed is not None and not hasattr(loader, "seed"):
            config.dataloader.seed = seed
        return
    if column:
        raise UsageError("--dataset-column does not apply to this config, which chooses its own columns", "remove it")
    to_messages = upstream.chat_function(loader)
    if to_messages and not upstream.reads_repository(loader):
        train = find(path, "", is_earlier).train
        _check(train, lambda block: records.records(block, to_messages, _fail), is_thorough)


def _replace_loaders(config: Any, path: str, column: str, is_thorough: bool, is_earlier: bool) -> None:
    """Gives the training a FileLoader, and also a validation that would read C4, and checks their files."""
    found = find(path, column, is_earlier)
    if extras := upstream.packing_extras(config.dataloader):
        warn("packing_extras", f"the loader for --dataset-path ignores dataloader.{' and '.join(extras)}")
    config.dataloader = _file_loader(config.dataloader, path, column, "train", is_earlier)
    used = found.train
    unused = found.unused
    wants_c4 = upstream.validates(config) and upstream.reads_plain_text(config.validator.dataloader, "validation")
    if wants_c4 and found.validation:
        config.validator.dataloader = _file_loader(config.validator.dataloader, path, column, "validation", is_earlier)
        used = used + found.validation
    else:
        unused = found.validation + unused
    if wants_c4 and not found.validation:
        warn("hub_validation", f"{path} has no validation files, so validation reads C4 from the Hugging Face Hub")
    _warn_of_unused_files(path, unused)
    _warn_of_held_out_members(found.train)
    _warn_of_slow_resume(found.train)
    _check(used, lambda block: records.read(block, column, None, _fail), is_thorough)


def _warn_of_unused_files(path: str, unused: list[files.DataFile]) -> None:
    if unused:
        warn("unused_files", f"not training on these files of {path}: {splits.names_of(unused)}")


def _warn_of_held_out_members(train: list[files.DataFile]) -> None:
    archives = [file for file in train if file.kind == "archive"]
    for archive in archives[:LISTED_ARCHIVES]:
        held_out = [name for name in archive.members() if splits.looks_held_out(name)]
        if held_out:
            warn("held_out", f"training on all of {archive.path}, even {held_out[0]}; unpack it to leave that out")


def _warn_of_slow_resume(train: list[files.DataFile]) -> None:
    large = [file for file in train if file.is_compressed and file.size > LARGE_COMPRESSED_BYTES]
    if large:
        warn("slow_resume", f"a restart may need minutes to find its place in {large[0].path}; split or decompress it")


def _file_loader(loader: Any, path: str, column: str, split: str, is_earlier: bool) -> Any:
    """Returns the config of a FileLoader that takes the place of `loader`."""
    return convert(
        FileLoader.Config,
        loader,
        dataset_path=path,
        column=column,
        split=split,
        seed=getattr(loader, "seed", 42) if getattr(loader, "shuffle", True) else None,
        infinite=upstream.repeats(loader) and split == "train",  # a validator decides that itself
        replaced=loader,
        is_earlier=is_earlier,
    )


def _fail(bad: files.BadRecord) -> NoReturn:
    raise bad


def _check(data: list[files.DataFile], read: Callable[[Block], Iterator[Any]], is_thorough: bool) -> None:
    """Reads the first records. If `is_thorough`, also the first of each file, and then all, while there is time."""

    def contents(each: int | None) -> Iterator[Any]:
        for file in data:
            blocks = row_groups(Block(file, file.size))
            yield from itertools.islice(itertools.chain.from_iterable(map(read, blocks)), each)

    first_records = sum(1 for _ in itertools.islice(contents(None), START_RECORDS))
    if not first_records:
        raise UsageError(f"{data[0].path} has no text", files.FORMATS_HINT)
    if not is_thorough:
        return
    deadline = time.monotonic() + CHECK_SECONDS
    for _ in itertools.chain(contents(1), contents(None)):
        if time.monotonic() > deadline:
            return
