"""Observes which directories with the time in their name a script creates. Needs only the standard library."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from slurm_ft.train.patches import resources
from slurm_ft.train.runtime.volatile import has_time_of_day, mask

latest: dict[str, str] = {}
"""The last directory of each pattern, such as `outputs/*`."""


def watch() -> None:
    resources.before_mkdir(_note)


def _note(path: Any) -> None:
    parts = Path(os.path.abspath(os.fsdecode(path))).parts
    dated = [index for index, part in enumerate(parts) if has_time_of_day(part)]
    if dated:
        directory = os.path.join(*parts[: dated[-1] + 1])
        latest[mask(directory)] = directory
