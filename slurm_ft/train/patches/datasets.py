"""Monkey patches of Hugging Face datasets. registry.py lists what each one protects against."""

from __future__ import annotations

import copy
import os
from pathlib import Path
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap


@applying("streaming_state")
def patch_streaming_state() -> None:
    """Makes a streaming dataset return the state that it has loaded. Otherwise it returns its start until it reads."""
    import datasets

    @wrap("streaming_state", datasets.IterableDataset, "load_state_dict")
    def load_state_dict(original: Any, self: Any, state_dict: dict[str, Any]) -> None:
        original(self, state_dict)
        self._state_dict = copy.deepcopy(state_dict)


@applying("datasets_settings")
def reload_settings(datasets: Any) -> None:
    """Applies this rank's environment variables to a `datasets` module that the zygote imported before the fork."""
    config = datasets.config
    config.HF_DATASETS_CACHE = Path(os.environ.get("HF_DATASETS_CACHE", config.HF_DATASETS_CACHE))
    config.HF_UPDATE_DOWNLOAD_COUNTS &= os.environ.get("HF_UPDATE_DOWNLOAD_COUNTS") != "0"
