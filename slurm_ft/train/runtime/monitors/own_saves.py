"""Notices the checkpoints that a script writes by itself, and finds the `--checkpoints` pattern that matches one.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import re
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.train.patches import observer, torch_internals

SHARD_SUFFIX = ".distcp"
"""torch.distributed.checkpoint gives it to its files."""
TORCH_SUFFIXES = frozenset({".pt", ".pth", ".ckpt", ".bin", ".safetensors", SHARD_SUFFIX})
OTHER_SUFFIXES = frozenset({".pkl", ".pickle", ".npz", ".msgpack"})
"""No hook sees these being loaded, so reading one counts as loading it."""
MAX_DEPTH = 4
MAX_ITEMS = 10_000
"""Limits the search through one container of a saved object, which may be a whole data set."""
VARIABLE = re.compile(r"\d+(?:\.\d+)?|[][?$*{}~]+")
"""The parts of a name that may differ in the next checkpoint, and the characters that no pattern may contain."""
EPOCH = re.compile(r"(?i)(epoch|(?<![a-z])ep?)[-_=.]?$")
CHECKPOINT_NUMBER = re.compile(r"(?i)(checkpoint|ckpt|step|iter)[-_=.]?\d+")


class Content(IntEnum):
    """What a saved file holds. A higher one says more about how the script resumes."""

    OTHER = 0
    WEIGHTS = 1
    PART = 2  # of a checkpoint that is a directory: an optimizer alone, or a shard
    STATE = 3  # an optimizer, together with more


class OwnSave(NamedTuple):
    """A checkpoint's most telling file, and the optimizer steps of this process before it."""

    path: str
    content: Content
    step: int

    @property
    def has_optimizer(self) -> bool:
        return self.content >= Content.PART

    @property
    def is_best(self) -> bool:
        return "best" in os.path.basename(self.path).lower()

    @property
    def pattern(self) -> str:
        """Matches this checkpoint, and later ones whose names differ in their numbers."""
        folder, name = os.path.split(self.path)
        if _contains_working_directory(folder):  # so the folder's name says nothing about the checkpoint
            return _generalize(name, self.step)
        checkpoint_is_folder = self.content is Content.PART and not _is_numbered(name, self.step)
        if checkpoint_is_folder:
            folder, name = os.path.split(folder)
        parent = os.path.basename(folder)
        stem, _, _ = name.partition(".")
        is_bare_number = not re.search("[A-Za-z]", stem)
        if is_bare_number or _is_numbered(parent, self.step):
            return _generalize(f"{parent}/{name}", self.step)
        return _generalize(name, self.step)


def _contains_working_directory(folder: str) -> bool:
    try:
        return os.path.join(os.getcwd(), "").startswith(os.path.join(folder, ""))
    except FileNotFoundError:  # the program has deleted it
        return False


def _is_numbered(name: str, step: int) -> bool:
    return "{" in _generalize(name, step) or bool(CHECKPOINT_NUMBER.search(name))


def _generalize(path: str, step: int) -> str:
    """Replaces the numbers and special characters in a path that was written at `step` by placeholders."""
    unused = {"{step}", "{epoch}"}  # a pattern may have each once

    def replace(found: re.Match[str]) -> str:
        placeholder = _placeholder_for(found[0], path[: found.start()], step)
        if placeholder not in unused:
            return "*"
        unused.remove(placeholder)
        return placeholder

    return re.sub(r"\*+", "*", VARIABLE.sub(replace, path))


def _placeholder_for(part: str, text_before: str, step: int) -> str:
    if not part.isdigit():
        return "*"
    if EPOCH.search(text_before):
        return "{epoch}"
    is_near_step = abs(int(part) - step) <= 1
    if is_near_step and not text_before.endswith("rank"):
        return "{step}"
    return "*"


def is_checkpoint_name(path: str) -> bool:
    """Returns whether one of the path's last two suffixes is that of a checkpoint, as in `model.pt.tmp`."""
    return any(suffix in TORCH_SUFFIXES or suffix in OTHER_SUFFIXES for suffix in Path(path).suffixes[-2:])


def count_elements(value: Any, depth: int = MAX_DEPTH) -> int:
    """Returns the size of the tensors in an object that is being saved."""
    torch = sys.modules["torch"]
    if isinstance(value, torch.Tensor):
        return int(value.numel())
    if isinstance(value, torch.nn.Module):
        value = list(value.parameters())
    if depth == 0:
        return 0
    return sum(count_elements(item, depth - 1) for item in _items(value))


def is_half_as_large(saved: Any, weights: Iterable[Any]) -> bool:
    """Returns whether an object that is being saved has at least half as many elements as the `weights`.

    It reads no more of them than it must, because torch.distributed.checkpoint calls torch.save() for each tensor.
    """
    limit = 2 * count_elements(saved)
    return all(total <= limit for total in itertools.accumulate(weight.numel() for weight in weights))


def _items(value: Any) -> list[Any]:
    """Returns the first values of a mapping, list or tuple. Other objects have none."""
    if isinstance(value, Mapping):
        value = list(value.values())
    return list(value[:MAX_ITEMS]) if isinstance(value, (list, tuple)) else []


def _is_optimizer(value: Any) -> bool:
    is_state_dict = isinstance(value, dict) and "param_groups" in value
    return is_state_dict or isinstance(value, sys.modules["torch"].optim.Optimizer)


def _has_optimizer(value: Any, depth: int = MAX_DEPTH) -> bool:
    if _is_optimizer(value):
        return True
    if depth == 0:
        return False
    return any(_has_optimizer(item, depth - 1) for item in _items(value))


def _trained_weights() -> list[Any]:
    """Returns the parameters of all optimizers that have taken a step, each once although some may be shared."""
    by_id = {}
    for optimizer in list(observer.counter.optimizers.values()):
        for group in optimizer.param_groups:
            by_id.update({id(weight): weight for weight in group["params"]})
    return list(by_id.values())


def shapes_of(value: Any, depth: int = MAX_DEPTH) -> set[tuple[int, ...]]:
    """Returns the shapes of the tensors in an object that is being saved, except for those of optimizers."""
    torch = sys.modules["torch"]
    if isinstance(value, torch.Tensor):
        return {tuple(value.shape)}
    if isinstance(value, torch.nn.Module):
        value = list(value.parameters())
    if depth == 0 or _is_optimizer(value):
        return set()
    return {shape for item in _items(value) for shape in shapes_of(item, depth - 1)}


def has_trained_shapes(shapes: Collection[tuple[int, ...]]) -> bool:
    """Returns whether most trained weights have one of these shapes. Predictions may be as large as a model."""
    trained = [shape for weight in _trained_weights() for shape in torch_internals.original_shapes(weight)]
    matching = sum(math.prod(shape) for shape in trained if shape in shapes)
    return 2 * matching >= sum(map(math.prod, trained))


def content_of(saved: Any) -> Content:
    """Classifies an object that is being saved."""
    if saved is None:  # safetensors
        return Content.WEIGHTS
    if _has_optimizer(saved):
        return Content.PART if _is_optimizer(saved) else Content.STATE
    has_names = isinstance(saved, (Mapping, sys.modules["torch"].nn.Module))
    if has_names and is_half_as_large(saved, _trained_weights()):
        return Content.WEIGHTS
    return Content.OTHER


class SaveWatcher:
    """Calls `on_save` before the optimizer step that follows a save of the model. By then its files have their names.

    It observes nothing unless `is_wanted()` at the first step. Of equal saves, one whose path `is_expected` counts.
    """

    def __init__(
        self,
        on_save: Callable[[OwnSave], None],
        is_wanted: Callable[[], bool] = lambda: True,
        is_expected: Callable[[str], bool] = lambda path: False,
    ) -> None:
        self._on_save = on_save
        self._is_wanted = is_wanted
        self._is_expected = is_expected
        self._pending: dict[str, OwnSave] = {}
        self._buffered = Content.OTHER  # what the script has saved to memory, and may write to a file next
        self._steps = 0

    def watch(self) -> None:
        observer.before_update.subscribe(self.before_update)

    def before_update(self, optimizer: Any, step: int) -> None:
        if not self._steps and self._is_wanted():
            observer.before_save.subscribe(self.before_save)
            observer.before_write.subscribe(self.before_write)
            observer.before_rename.subscribe(self.before_rename)
        self._steps = step
        self._buffered = Content.OTHER
        if not self._pending:
            return
        pending = self._pending
        self._pending = {}
        saves = [save for save in list(pending.values()) if os.path.exists(save.path)]
        if saves:
            with contextlib.suppress(OSError):  # the working directory may be gone
                self._on_save(max(saves, key=self._relevance))

    def _relevance(self, save: OwnSave) -> tuple[Content, bool, bool]:
        """Returns a sort key for the saves of one step. A restart is to load the last checkpoint, and not the best."""
        return save.content, self._is_expected(save.path), not save.is_best

    def before_save(self, file: Any, saved: Any) -> None:
        with contextlib.suppress(Exception):  # the object may be of any kind
            if path := observer.path_of(file):
                self._add(path, content_of(saved))
            else:
                self._buffered = max(self._buffered, content_of(saved))

    def before_write(self, path: str, flags: int) -> None:
        if path.endswith(SHARD_SUFFIX):
            self._add(path, Content.PART)
        elif self._buffered and is_checkpoint_name(path):
            self._add(path, self._buffered)
            self._buffered = Content.OTHER

    def _add(self, path: str, content: Content) -> None:
        if content:
            path = os.path.abspath(path)
            self._pending[path] = OwnSave(path, content, self._steps)

    def before_rename(self, source: str, target: str) -> None:
        self.before_write(target, 0)
        source = os.path.abspath(source)
        moved = [path for path in list(self._pending) if f"{path}/".startswith(f"{source}/")]
        for path in moved:
            save = self._pending.pop(path)
            self._add(target + path[len(source) :], save.content)
