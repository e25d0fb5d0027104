"""Option types for durations, sizes and bandwidths with units."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

import click

TIMES = {"s": 1.0, "min": 60.0, "h": 3600.0, "d": 86_400.0}
SIZES = {"MB": 1e6, "GB": 1e9, "TB": 1e12}
SPEEDS = {f"{unit}/s": value for unit, value in SIZES.items()}


Callback = Callable[[click.Context, click.Parameter, str | None], float | None]


def _with_unit(units: Mapping[str, float]) -> Callback:
    """Returns a click callback that parses a positive number with one of `units`, such as 2000h."""

    def read(ctx: click.Context, param: click.Parameter, value: str | None) -> float | None:
        if value is None:
            return None
        match = re.fullmatch(r"(\d{1,12}(?:\.\d{1,9})?) ?([A-Za-z/]+)", value)
        unit = {name.lower(): factor for name, factor in units.items()}.get(match[2].lower()) if match else None
        if not match or not unit or not float(match[1]):
            hint = f"write a number above 0 with one of {', '.join(units)}"
            raise click.BadParameter(f"`{value}` is invalid; {hint}", ctx, param)
        return float(match[1]) * unit

    return read


TIME: Any = {"callback": _with_unit(TIMES), "metavar": "TIME"}
SIZE: Any = {"callback": _with_unit(SIZES), "metavar": "SIZE"}
SPEED: Any = {"callback": _with_unit(SPEEDS), "metavar": "SIZE/s"}
