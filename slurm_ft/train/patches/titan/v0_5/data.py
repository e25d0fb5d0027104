"""torchtitan's data loaders, whose batches are flat arrays of tokens."""

from __future__ import annotations

import copy
import dataclasses
import glob
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePath
from typing import Any

import numpy
import torch
from torchtitan.components.data import GrainDataLoader
from torchtitan.components.data.collators import TextCollator
from torchtitan.components.data.dataset import TextSequence
from torchtitan.components.data.loader import BaseDataLoader as StockLoader
from torchtitan.components.data.packing import ConcatThenSplitPackingConfig
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.data.types import DatasetBuildContext, TokenizedTrainingMicrobatch

from slurm_ft.train.patches.datasets import FILE_FORMATS

LOADER_ARGUMENTS: dict[str, Any] = {}
"""What a data loader must be built with, so that it can return its state after any batch."""
LIMITS_DOCUMENTS = True
"""Whether loader configs have `max_num_documents`, after which the rest of a batch is padding."""


class BaseDataLoader(StockLoader):  # type: ignore[misc]
    """The base of slurm-ft's loaders, whose config has the field that `--dataset-path` sets."""

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(StockLoader.Config):  # type: ignore[misc]
        dataset_path: str | None = None


def _sources(config: Any) -> Iterator[Any]:
    """Yields the data sources of a loader config, which may be nested in packed and mixed datasets."""
    if hasattr(config, "source"):
        yield config.source
    elif isinstance(config, list | tuple):
        for item in config:
            yield from _sources(item)
    elif dataclasses.is_dataclass(config) and not isinstance(config, type):
        yield from _sources([getattr(config, item.name) for item in dataclasses.fields(config)])


def set_dataset_path(loader: Any, path: str) -> None:
    if hasattr(loader, "dataset_path"):
        loader.dataset_path = path
        return
    if hasattr(loader, "dataset"):
        loader.dataset = copy.deepcopy(loader.dataset)  # recipes share torchtitan's table of datasets
    match list(_sources(loader)):
        case [source] if hasattr(source, "patterns"):
            source.patterns = (glob.escape(path) + ("/*.jsonl" if os.path.isdir(path) else ""),)
        case [source] if "data_files" in getattr(source, "load_dataset_kwargs", ()):
            source.load_dataset_kwargs["data_files"] = os.path.join(path, "*") if os.path.isdir(path) else path
        case [source] if hasattr(source, "path"):
            source.path = path
        case _:
            raise ValueError("--dataset-path needs a data loader with one source; set the paths in the config")


def _packed(loader: Any) -> Any:
    """Returns the dataset inside the packing of a loader config, if it has one."""
    return getattr(getattr(loader, "dataset", None), "dataset", None)


def reads_plain_text(loader: Any, split: str) -> bool:
    """Returns whether a loader config is torchtitan's for this split of C4. For validation, from the Hub only."""
    is_stock = (
        type(loader) is GrainDataLoader.Config
        and type(loader.dataset) is ConcatThenSplitPackingConfig
        and type(loader.collator) is TextCollator.Config
    )
    dataset = _packed(loader)
    if not is_stock or not hasattr(dataset, "source"):
        return False
    if split == "validation":
        return bool(dataset == DATASETS["c4_validation"])
    return any(dataset == dataclasses.replace(DATASETS[name], source=dataset.source) for name in ("c4", "c4_test"))


def packing_extras(loader: Any) -> list[str]:
    """Returns the fields that such a loader config sets, and that a Packer ignores."""
    defaults = {"balancer": None, "per_sample_pad_multiple": 1}
    return [name for name, default in defaults.items() if getattr(loader, name, default) != default]


def chat_function(loader: Any) -> Callable[[Any], Any] | None:
    """Returns what makes messages of a record, if the loader config reads chats through `datasets`."""
    dataset = _packed(loader)
    uses_datasets = hasattr(getattr(dataset, "source", None), "load_dataset_kwargs")
    return getattr(dataset.processor, "messages_fn", None) if uses_datasets else None


def reads_repository(loader: Any) -> bool:
    """Returns whether a chat loader names a dataset, rather than a format and files."""
    return _packed(loader).source.path not in FILE_FORMATS


def subset(loader: Any) -> Any:
    """Returns the name of the part of its dataset that a chat loader asks for, or None."""
    return _packed(loader).source.name


def set_data_files(loader: Any, kind: str, paths: list[str], **options: str) -> None:
    """Makes a chat loader read these files of one format."""
    loader.dataset = copy.deepcopy(loader.dataset)
    source = _packed(loader).source
    source.path = kind
    source.load_dataset_kwargs.update(data_files=paths, **options)


def dataset_name(loader: Any) -> str:
    """Returns a name for the data of a loader config that stays the same when the data is moved."""
    parts = []
    for source in _sources(loader):
        paths = getattr(source, "patterns", None) or [getattr(source, "path", "")]
        parts += [PurePath(path).name for path in paths] + [getattr(source, key, "") for key in ("name", "split")]
    return " ".join(filter(None, parts))


def repeats(loader: Any) -> bool:
    """Returns whether the data of a loader config never ends."""
    return bool(getattr(loader, "repeat", False) or getattr(loader, "infinite", False))


def batch_shape(arguments: Mapping[str, Any]) -> tuple[int, int]:
    """Returns the number and length of a batch's sequences, given the arguments that a loader is built with."""
    tokens = arguments["num_tokens_per_microbatch"]
    length = arguments["max_context_length"]
    if tokens % length:
        raise ValueError(f"a microbatch of {tokens} tokens does not hold whole sequences of {length}")
    return tokens // length, length


class Packer:
    """Makes batches of segments: tokens that attend to each other, and one more as the last label."""

    def __init__(self, loader: Any, arguments: Mapping[str, Any]) -> None:
        self._tokens: int = arguments["num_tokens_per_microbatch"]
        self._length: int = arguments["max_context_length"]
        self._max_segments = loader.max_num_documents
        context = DatasetBuildContext(
            tokenizer=None,
            read_options=None,
            max_context_length=self._length,
            num_tokens_per_microbatch=self._tokens,
            num_mtp_layers=loader.num_mtp_layers,
        )
        self._collate = TextCollator.Config().build(context=context)

    def room(self, tokens: int, segments: int) -> int:
        """Returns how long the next segment may be, in a batch that holds this much. 0 means that it is full."""
        return 0 if segments == self._max_segments else min(self._length, self._tokens - tokens)

    def padding(self, tokens: int) -> float:
        """Returns the share of padding in a batch that holds this much."""
        return 1 - tokens / self._tokens

    def batch(self, segments: list[list[int]]) -> Any:
        """Pads a batch that is not full."""
        return self._collate([TextSequence(input_ids=row[:-1], labels=row[1:]) for row in map(numpy.array, segments)])


def make_batch(inputs: Any, positions: Any, labels: Any) -> Any:
    """Returns what a loader yields, from tensors with one row per sequence."""
    return TokenizedTrainingMicrobatch(
        input=inputs.flatten(),
        labels=labels.flatten(),
        positions=positions.flatten(),
        padding_mask=torch.zeros(labels.numel(), dtype=torch.bool),
        loss_token_counts=torch.tensor(labels.numel()),
        routing_token_counts=torch.tensor([labels.numel()]),
    )
