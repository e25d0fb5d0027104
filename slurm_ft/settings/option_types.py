"""click types for durations, sizes and rates, as in `click.option("--timeout", type=DURATION)`."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import click

from slurm_ft.errors import UsageError
from slurm_ft.util.units import parse_duration, parse_rate, parse_size


class Quantity(click.ParamType):  # type: ignore[type-arg]  # generic only in recent click releases
    """An option value that `parse` converts. With `positive`, it must be finite and above 0."""

    def __init__(self, name: str, parse: Callable[[str], Any], positive: bool = False) -> None:
        self.name = name
        self._parse = parse
        self._positive = positive

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):  # a default, or already converted
            return value
        try:
            parsed = self._parse(value)
        except UsageError as error:
            self.fail(f"{error.message}; {error.hint}", param, ctx)
        if self._positive and not 0 < parsed < math.inf:
            self.fail(f"`{value}` is out of range; give a finite {self.name} above 0", param, ctx)
        return parsed


DURATION = Quantity("duration", parse_duration)
"""Seconds, including 0. A bare number is in seconds."""
POSITIVE_DURATION = Quantity("duration", parse_duration, positive=True)
DURATION_WITH_UNIT = Quantity("duration", partial(parse_duration, bare=None), positive=True)
"""For options where a bare number could mean seconds, minutes or hours."""
SIZE = Quantity("size", parse_size, positive=True)
RATE = Quantity("rate", parse_rate, positive=True)
