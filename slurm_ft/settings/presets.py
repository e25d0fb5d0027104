"""Reads the `[presets.NAME]` tables of the settings files, and the bundled ones in presets.toml."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

from slurm_ft.core.preset import Preset
from slurm_ft.core.spec import SAVE_SIGNALS
from slurm_ft.errors import UsageError
from slurm_ft.util.spelling import require_known
from slurm_ft.util.text_files import parse_toml

DEFAULTS = {field.name: field.default for field in dataclasses.fields(Preset) if field.name != "name"}


def parse_presets(table: Any, origin: str) -> dict[str, Preset]:
    """Parses the table `presets` of a file. Raises UsageError if it is invalid."""
    if not isinstance(table, dict) or not all(isinstance(row, dict) for row in table.values()):
        hint = 'write [presets.NAME], and below it checkpoints = ["ckpt.pt"]'
        raise UsageError(f"{origin}: each preset must be a table", hint)
    return {name: _parse_row(name, row, origin) for name, row in table.items()}


def _parse_row(name: str, row: Mapping[str, Any], origin: str) -> Preset:
    context = f"{origin}: preset `{name}`"
    fields: dict[str, Any] = {}
    for field, value in row.items():
        require_known("field", field, sorted(DEFAULTS), f"{context} has no")
        is_list = isinstance(DEFAULTS[field], tuple)
        items = value if is_list and isinstance(value, list) else [value]
        if not all(isinstance(item, str) for item in items):
            hint = 'use a list of strings such as ["a", "b"]' if is_list else 'use a string such as "value"'
            raise UsageError(f"{context}: invalid value for {field}: {value!r}", hint)
        fields[field] = tuple(items) if is_list else value
    preset = Preset(name, **fields)
    if preset.save_signal not in ("", *SAVE_SIGNALS):
        raise UsageError(f"{context}: save_signal is `{preset.save_signal}`", f"one of {', '.join(SAVE_SIGNALS)}")
    for message, hint in preset.problems():
        raise UsageError(f"{origin}: {message}", hint)
    return preset


def bundled() -> dict[str, Preset]:
    text = files("slurm_ft").joinpath("settings/presets.toml").read_text(encoding="utf-8")
    return parse_presets(parse_toml(text)["presets"], "presets.toml")


def find_preset(name: str, configured: Mapping[str, Preset]) -> Preset:
    """Returns a preset of the settings files, or else a bundled one. Raises UsageError for an unknown name."""
    known = {**bundled(), **configured}
    require_known("preset", name, sorted(known))
    return known[name]


def fields_of(preset: Preset) -> dict[str, Any]:
    """Returns the fields that a settings file would have for this preset."""
    return {field: value for field, default in DEFAULTS.items() if (value := getattr(preset, field)) != default}
