"""The value of `--save-every`: a duration, a number of steps, or `off`."""

from __future__ import annotations

import re
from typing import NamedTuple

HINT = "give a duration (90s, 30m, 1h30m), a number of steps (500), or `off`"
_UNITS = {"s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
_DURATION = r"([0-9]{1,9}(?:\.[0-9]+)?) ?(sec|min|[smhd]) ?"


class Interval(NamedTuple):
    """At most one field is non-zero. Both are zero when periodic checkpoints are off."""

    seconds: float = 0.0
    steps: int = 0


def parse_interval(text: str) -> Interval | None:
    """Returns None if the text is not an interval."""
    text = text.strip().lower()
    if text in ("", "off", "never", "false"):  # YAML reads `off` as False
        return Interval()
    if steps := re.fullmatch(r"([0-9]{1,18})(?: ?steps?)?", text):
        return Interval(steps=int(steps[1]))
    if re.fullmatch(f"(?:{_DURATION})+", text):
        return Interval(seconds=sum(float(number) * _UNITS[unit] for number, unit in re.findall(_DURATION, text)))
    return None
