"""Changes the fields of a config. A field is a dotted path with the names of torchtitan 0.5."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.titan.earlier_names import current_name, path_of

logger = logging.getLogger(__package__)


def change(config: Any, field: str, value: Any, reason: str | None = None) -> None:
    """Sets a field. A `reason` marks a change that the user did not ask for, which is logged."""
    before = upstream.get_field(config, field)
    if reason is not None and before != value:
        logger.warning("changed %s from %r to %r: %s", upstream.field_name(field), before, value, reason)
    upstream.set_field(config, field, value)


def change_all(config: Any, values: Mapping[str, Any], reason: str) -> None:
    for field, value in values.items():
        change(config, field, value, reason)


def is_given(arguments: Sequence[str], *fields: str) -> bool:
    """Returns whether torchtitan's options in `arguments` set one of these fields, under any of its names."""
    options = (argument.partition("=")[0] for argument in arguments)
    return any(current_name(path_of(option)) in fields for option in options)
