"""The data loaders of torchtitan 0.4, whose batches are flat arrays of tokens."""

from __future__ import annotations

import copy
import dataclasses
import glob
import os
from collections.abc import Iterator, Mapping
from pathlib import PurePath
from typing import Any

import torch
from torchtitan.components.data.loader import BaseDataLoader as StockLoader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch

LOADER_ARGUMENTS: dict[str, Any] = {}


class BaseDataLoader(StockLoader):  # type: ignore[misc]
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


def dataset_name(loader: Any) -> str:
    parts = []
    for source in _sources(loader):
        paths = getattr(source, "patterns", None) or [getattr(source, "path", "")]
        parts += [PurePath(path).name for path in paths] + [getattr(source, key, "") for key in ("name", "split")]
    return " ".join(filter(None, parts))


def repeats(loader: Any) -> bool:
    return bool(getattr(loader, "repeat", False) or getattr(loader, "infinite", False))


def batch_shape(arguments: Mapping[str, Any]) -> tuple[int, int]:
    tokens = arguments["num_tokens_per_microbatch"]
    length = arguments["max_context_length"]
    if tokens % length:
        raise ValueError(f"a microbatch of {tokens} tokens does not hold whole sequences of {length}")
    return tokens // length, length


def make_batch(inputs: Any, positions: Any, labels: Any) -> Any:
    return TokenizedTrainingMicrobatch(
        input=inputs.flatten(),
        labels=labels.flatten(),
        positions=positions.flatten(),
        padding_mask=torch.zeros(labels.numel(), dtype=torch.bool),
        loss_token_counts=torch.tensor(labels.numel()),
        routing_token_counts=torch.tensor([labels.numel()]),
    )
