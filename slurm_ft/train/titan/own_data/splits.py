"""Finds the data files of a dataset, and assigns them to splits. Refuses a folder in which that is in doubt.

Of the subsets in a dataset's README, `en` is preferred, then the default subset, and then the first that is present.
A folder from `save_to_disk` is read without its `cache-*.arrow` files.

Files without a split are trained if they are alone, or beside held-out files whose names only add numbers, such as
`val-00.jsonl`. They are refused beside a `train` split, or beside a name such as `test-drive.txt`.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import yaml
from datasets.data_files import sanitize_patterns

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.titan.own_data.files import FORMATS_HINT, DataFile
from slurm_ft.util import lookup

HIDDEN = (".", "__", "lost+found")
DOCUMENTATION = re.compile(r"((?i:readme|licen[cs]e)|(README|LICEN[CS]E)[-_.][\w-]+)(?i:\.md|\.txt|\.rst)?")
WRITTEN_BY_TOOLS = re.compile(
    r"(merges|requirements)\.txt|tokenizer\.model|_(common_)?metadata|cache-[0-9a-f]{16}.*\.arrow"
    r"|(tokenizer.*|special_tokens_map|vocab|config|state|dataset_(infos?|dict))\.json",
    re.IGNORECASE,
)
"""What tokenizers, `datasets` and Spark put beside the data."""
SPLIT_OF_WORD = {
    "train": "train", "training": "train",
    "validation": "validation", "valid": "validation", "val": "validation", "dev": "validation",
    "test": "test", "testing": "test", "eval": "test", "evaluation": "test",
}  # fmt: skip
WORD = re.compile(r"[^\W\d_]+")
ONLY_NUMBERS = re.compile(r"([-_ \d]|of)*([./]|$)")
"""The rest of a name such as `val-00-of-04.jsonl`, after its first word."""
NAMED_FILES = 5


@dataclass(frozen=True)
class Splits:
    """The files of a dataset by their use. `unused` are data files that belong to neither split."""

    train: list[DataFile]
    validation: list[DataFile]
    unused: list[DataFile]


class _SplitWord(NamedTuple):
    """A word of a path that can name a split, and the text around it."""

    before: str
    split: str
    after: str


@functools.cache  # loaders are built again after a heal, and must divide the same files
def find(path: Path) -> Splits:
    """Returns the data files of a folder, or a single file. Raises UsageError unless it is clear what to train on."""
    with naming_unreadable():
        if lookup.is_dir(path):
            splits = by_card(path, _listed_files) or _by_name(path, describe(path, walk(path)))
        else:
            splits = Splits(describe(path.parent, [path.name]), [], [])
    if not splits.train:
        raise UsageError(f"{path} has no training data", FORMATS_HINT)
    unknown = [file for file in splits.train + splits.validation if not file.kind]
    if unknown:
        hint = f"move away what is not data, and give data the suffix of its format, such as .txt; {FORMATS_HINT}"
        raise UsageError(f"{path}: the format of {names_of(unknown)} is unknown", hint)
    return splits


@contextlib.contextmanager
def naming_unreadable() -> Iterator[None]:
    try:
        yield
    except (FileNotFoundError, PermissionError) as failure:
        raise UsageError(f"cannot read {failure.filename}: {failure.strerror}", "check its link and mode") from None


def names_of(files: Sequence[DataFile]) -> str:
    """Names the first files, and counts the others."""
    names = ", ".join(file.name for file in files[:NAMED_FILES])
    others = len(files) - NAMED_FILES
    return f"{names} and {others} more" if others > 0 else names


def describe(folder: Path, names: Iterable[str]) -> list[DataFile]:
    """Returns those of a folder's files that are not empty, in the order of their paths."""
    files = []
    for name in sorted(set(names), key=lambda name: name.replace("/", "\0")):  # folder by folder
        if size := os.stat(os.path.join(folder, name)).st_size:
            files.append(DataFile(folder, name, size))
    return files


def is_data(name: str) -> bool:
    """Returns whether a file with this path in its dataset counts as data, whatever its format."""
    parts = name.split("/")
    is_hidden = any(part.startswith(HIDDEN) for part in parts)
    return not is_hidden and not DOCUMENTATION.fullmatch(parts[-1]) and not WRITTEN_BY_TOOLS.fullmatch(parts[-1])


def walk(folder: Path, prefix: str = "") -> Iterator[str]:
    """Yields the relative path of each data file below a folder."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.startswith(HIDDEN):
                continue
            if not entry.is_dir():
                if is_data(entry.name):
                    yield prefix + entry.name
            elif holds_data(Path(entry)):
                yield from walk(Path(entry), f"{prefix}{entry.name}/")


def holds_data(subfolder: Path) -> bool:
    is_run_folder = lookup.exists(subfolder / "run.json")
    is_cycle = subfolder.parent.resolve().is_relative_to(subfolder.resolve())
    return not is_run_folder and not is_cycle


def _card_header(card: Path) -> str | None:
    """Returns the YAML header of a README, if it has one."""
    if not lookup.is_file(card):
        return None
    match = re.match(r"\s*---\n(.*?)\n---", card.read_text("utf-8-sig", "replace"), re.DOTALL)
    return match[1] if match else None


def by_card(folder: Path, select: Callable[[Path, list[Path]], list[DataFile]]) -> Splits | None:
    """Returns the files that the header of a Hugging Face dataset's README lists, if it does.

    `select(folder, paths)` returns the data files among the paths that match the header's patterns.
    """
    card = folder / "README.md"
    header = _card_header(card)
    if header is None or not re.search(r"^configs:", header, re.MULTILINE):
        return None

    def preference(subset: dict[str, Any]) -> tuple[bool, bool]:
        name = subset.get("config_name")
        return name == "en", name == "default" or bool(subset.get("default"))  # torchtitan reads `en` of C4

    def matching(base: Path, patterns: list[str]) -> list[DataFile]:
        names = (name for pattern in patterns for name in glob.glob(pattern, root_dir=base, recursive=True))
        return select(folder, [base / name for name in names])

    try:
        for subset in sorted(yaml.safe_load(header)["configs"], key=preference, reverse=True):
            patterns = sanitize_patterns(subset.get("data_files", []))
            base = folder / subset.get("data_dir", "")
            if train := matching(base, patterns.get("train", [])):  # a download often has only one subset
                return Splits(train, matching(base, patterns.get("validation", [])), [])
    except (yaml.YAMLError, ValueError, TypeError, AttributeError) as failure:
        raise UsageError(f"{card}: its `configs` are invalid: {failure}", "correct or remove the header") from None
    return None


def _listed_files(folder: Path, paths: list[Path]) -> list[DataFile]:
    data = (path for path in paths if not lookup.is_dir(path) and not DOCUMENTATION.fullmatch(path.name))
    return describe(folder, (os.path.relpath(path, folder) for path in data))


def _split_words(name: str) -> Iterator[_SplitWord]:
    path = name.lower()
    for word in WORD.finditer(path):
        if split := SPLIT_OF_WORD.get(word[0]):
            yield _SplitWord(path[: word.start()], split, path[word.end() :])


def looks_held_out(name: str) -> bool:
    """Returns whether a path has a word for validation or test data, and none for training data before it."""
    first = next(_split_words(name), None)
    return first is not None and first.split != "train"


def _dataset_names(files: list[DataFile]) -> set[str]:
    """Returns the starts of paths that continue with both a training and a held-out split, such as C4's `c4-`."""
    words = [word for file in files for word in _split_words(file.name)]
    of_training = {word.before for word in words if word.split == "train"}
    return {word.before for word in words if word.split != "train" and word.before in of_training}


def _deciding_word(file: DataFile, dataset_names: set[str]) -> _SplitWord | None:
    """Returns the outermost word that names a file's split: the first of a folder's name, or of its own."""
    for word in _split_words(file.name):
        is_first_word = not word.before or word.before.endswith("/")
        if is_first_word or word.before in dataset_names:
            return word
    return None


def _by_name(folder: Path, files: list[DataFile]) -> Splits:
    """Assigns files to splits by their paths. Raises UsageError if some have a split, and others are in doubt."""
    dataset_names = _dataset_names(files)
    groups: dict[str, list[DataFile]] = {"train": [], "validation": [], "test": []}
    unassigned = []
    may_be_titles = []  # such as `test-drive.txt`
    for file in files:
        word = _deciding_word(file, dataset_names)
        if word is None:
            unassigned.append(file)
            continue
        groups[word.split].append(file)
        if not ONLY_NUMBERS.match(word.after):
            may_be_titles.append(file)

    causes_of_doubt = groups["train"] or may_be_titles
    if unassigned and causes_of_doubt:
        message = f"{folder}: no split is named for {names_of(unassigned)}, unlike for {causes_of_doubt[0].name}"
        hint = "move all files to train on into a subfolder `train`, and the others into `test` or out of the folder"
        if lookup.is_dir(folder / "train"):
            hint = f"move those files into `train` or out of the folder, or train on {folder / 'train'} alone"
        raise UsageError(message, hint)
    _warn_of_held_out_names(folder, unassigned)
    train = groups["train"] or unassigned
    if not train:  # the user has chosen a folder of held-out files
        return Splits(groups["validation"] + groups["test"], [], [])
    return Splits(train, groups["validation"], groups["test"])


def _warn_of_held_out_names(folder: Path, train: list[DataFile]) -> None:
    if held_out := [file for file in train if looks_held_out(file.name)]:
        cure = "move held-out files into a subfolder `test` or `validation`"
        warn("held_out_names", f"training also on these files of {folder}: {names_of(held_out)}; {cure}")
