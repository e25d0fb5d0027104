"""`--timeout NAME=DURATION`, and the options that set single timeouts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.core.timeout_settings import SETTINGS, parse_timeout
from slurm_ft.settings.option_types import Quantity

TIMEOUT = Quantity("timeout", lambda text: "{}={}".format(*parse_timeout(text)))
"""Validates the option and keeps it a string, which `submit SCRIPT` passes on to the job."""


def given_timeouts(options: Mapping[str, Any]) -> dict[str, float]:
    """Returns seconds by name, from options such as `--hang-after` and from `--timeout`, which overrides them."""
    named = {name: options[item.field] for name, item in SETTINGS.items() if options.get(item.field) is not None}
    return named | dict(map(parse_timeout, options["timeouts"]))
