"""Edits a program's arguments, in the forms `--name value`, `--name=value`, `--flag` and `name=value`."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.core.preset import NUMBERS, OWN_ARGS, Preset, fill
from slurm_ft.util import lookup

OPTION = re.compile(r"--?[A-Za-z]")
RANK_OPTION = re.compile(r"(^-*|(local|node|global|machine)[-_])rank$|^-*(device|gpu)([-_]id)?$")


def _name(argument: str) -> str:
    """Returns the name that an argument sets, or '' for a value. Hydra's `+name=value` sets `name`."""
    name, equals, _ = argument.partition("=")
    return name.lstrip("+") if equals or OPTION.match(argument) else ""


def _group(arguments: Sequence[str], takes_value: Mapping[str, bool] | None = None) -> list[list[str]]:
    """Joins options with their values. Without `takes_value`, any option that is followed by a value has one."""
    groups: list[list[str]] = []
    awaits_value = False
    for argument in arguments:
        is_option = bool(OPTION.match(argument))
        if awaits_value and not is_option:
            groups[-1].append(argument)
        else:
            groups.append([argument])
        may_take_value = takes_value is None or takes_value.get(argument, False)
        awaits_value = is_option and "=" not in argument and may_take_value
    return groups


def _names(arguments: Sequence[str]) -> dict[str, bool]:
    """Returns the names that the arguments set, and for each whether it has a value."""
    return {_name(group[0]): len(group) > 1 or "=" in group[0] for group in _group(arguments) if _name(group[0])}


def resume_args(preset: Preset, path: str, values: Mapping[str, str]) -> list[str]:
    """Returns the preset's arguments for the checkpoint at `path`, whose name has these placeholder values."""
    numbers = {name: int(values[name]) for name in NUMBERS if name in values}  # YAML would read 0100 as octal
    directory = os.path.dirname(path)
    shards = ",".join(
        sorted(str(file.relative_to(directory)) for file in lookup.glob(Path(path), "model*.safetensors"))
    )
    known = {"shards": shards, **values, **numbers, "checkpoint": path, "directory": directory}
    return [word if word == OWN_ARGS else fill(word, known) for word in shlex.split(preset.resume_args)]


def merge(preset: Preset, arguments: Sequence[str], added: Sequence[str]) -> list[str]:
    """Removes the user's arguments that conflict with resuming, and adds the others. All after `--` is left alone.

    Without `{args}` they go last, where they also override a config file. With it, they may begin with the user's first
    arguments: `fit --resume X {args}` turns `fit A 1` into `fit --resume X A 1`.
    """
    resuming = [word for word in shlex.split(preset.resume_args) if word != OWN_ARGS]
    removed = {**_names(resuming), **_names(shlex.split(preset.remove_args))}
    end = arguments.index("--") if "--" in arguments else len(arguments)
    kept = [word for group in _group(arguments[:end], removed) if _name(group[0]) not in removed for word in group]
    if OWN_ARGS not in added:
        return [*kept, *added, *arguments[end:]]
    place = added.index(OWN_ARGS)
    repeated = 0
    while repeated < min(place, len(kept)) and added[repeated] == kept[repeated]:
        repeated += 1
    return [*added[:place], *kept[repeated:], *added[place + 1 :], *arguments[end:]]


def without_rank(arguments: Sequence[str]) -> list[str]:
    """Returns the arguments that are the same in all ranks, which `--local-rank=3` is not."""
    return [word for group in _group(arguments) if not RANK_OPTION.search(_name(group[0])) for word in group]


def total_steps(preset: Preset, arguments: Sequence[str]) -> int | None:
    """Returns the step at which the training ends, if the arguments say so."""
    words = [part for argument in arguments for part in argument.split("=", 1)]
    numbers = {words[index]: int(word) for index, word in enumerate(words[1:]) if re.fullmatch("[0-9]+", word)}
    for total in preset.total_steps:
        dividend, _, divisor = total.partition(" / ")
        if numbers.get(dividend) and (not divisor or numbers.get(divisor)):
            return numbers[dividend] // numbers.get(divisor, 1)
    return None
