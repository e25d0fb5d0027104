"""Monkey patches of Hugging Face datasets. registry.py lists what each one protects against."""

from __future__ import annotations

import copy
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap

FILE_FORMATS = ("json", "parquet", "csv", "arrow", "text")
"""What load_dataset() takes in place of a dataset's name, together with `data_files`."""


@applying("streaming_state")
def patch_streaming_state() -> None:
    """Makes a streaming dataset return the state that it has loaded. Otherwise it returns its start until it reads."""
    import datasets

    @wrap("streaming_state", datasets.IterableDataset, "load_state_dict")
    def load_state_dict(original: Any, self: Any, state_dict: dict[str, Any]) -> None:
        original(self, state_dict)
        self._state_dict = copy.deepcopy(state_dict)


@applying("streaming_restart")
def patch_streaming_restart() -> None:
    """Makes a streaming dataset apply a loaded state to one pass. Otherwise each later epoch starts there too."""
    import datasets

    @wrap("streaming_restart", datasets.IterableDataset, "__iter__")
    def iterate(original: Any, self: Any) -> Iterator[Any]:
        examples = original(self)
        first = list(itertools.islice(examples, 1))  # reading it applies the state
        self._starting_state_dict = None
        yield from itertools.chain(first, examples)


@applying("datasets_settings")
def reload_settings(datasets: Any) -> None:
    """Applies this rank's environment variables to a `datasets` module that the zygote imported before the fork."""
    config = datasets.config
    config.HF_DATASETS_CACHE = Path(os.environ.get("HF_DATASETS_CACHE", config.HF_DATASETS_CACHE))
    config.HF_UPDATE_DOWNLOAD_COUNTS &= os.environ.get("HF_UPDATE_DOWNLOAD_COUNTS") != "0"
