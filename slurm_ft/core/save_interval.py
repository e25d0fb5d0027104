"""The value of `--save-every`: a duration, a number of steps, or `off`."""

from __future__ import annotations

import re
from typing import NamedTuple

from slurm_ft.errors import UsageError
from slurm_ft.util.units import parse_duration

HINT = "give a duration (90s, 30m, 1h30m), a number of steps (500), or `off`"


class SaveInterval(NamedTuple):
    """At most one field is non-zero. Both are zero when periodic checkpoints are off."""

    seconds: float = 0.0
    steps: int = 0


def parse_interval(text: str) -> SaveInterval | None:
    """Returns None if the text is not an interval."""
    text = text.strip().lower()
    if text in ("", "off", "never", "false"):  # YAML reads `off` as False
        return SaveInterval()
    if steps := re.fullmatch(r"([0-9]{1,18})(?: ?steps?)?", text):
        return SaveInterval(steps=int(steps[1]))
    try:
        return SaveInterval(seconds=parse_duration(text, bare=None))
    except UsageError:
        return None
