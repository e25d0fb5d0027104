"""Command-line options for torchtitan's configs.

Only 0.3 has `--section.field VALUE` options. They are parsed here, so that a `titan` command works with all versions.
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import types
import typing
from collections import deque
from contextvars import ContextVar
from typing import Any

from torchtitan.config import ConfigLoader

from slurm_ft.train.patches.titan.engine.config import CONTEXT_LENGTH, microbatches, seq_len, set_batch_size
from slurm_ft.train.patches.titan.engine.fields import field_name, get_field, set_field
from slurm_ft.train.patches.titan.engine.release import release

LOADER_OPTIONS = {"override": 1, "output_dir": 1, "resume_step": 1, "comm_backend": 1, "print_config": 0}
"""torchtitan's own options, with their number of values."""
BUILT_INTO_MODEL = ("enable_sequence_parallel", "expert_parallel_degree", "context_parallel_degree")
"""Recipes derive the model's sharding from these fields, so a later change would make the two disagree."""

_prepared: ContextVar[Any] = ContextVar("prepared")


def prepared_config() -> Any:
    """The recipe to which torchtitan applies its own options."""
    return _prepared.get()


def parse_overrides(config: Any, arguments: list[str]) -> Any:
    switches = _open_sections(config, arguments)
    remaining = deque(argument for argument in arguments if not _as_switch(argument))
    own = []
    changed = {}
    before = microbatches(config)
    sequences = None
    tokens = config.training.num_tokens_per_microbatch_per_dp_rank
    while remaining:
        option, equals, value = remaining.popleft().partition("=")
        if not option.startswith("--"):
            raise ValueError(f"unexpected argument {option!r}")
        remaining.extendleft([value] if equals else [])
        path = option[2:].replace("-", "_")
        if path in LOADER_OPTIONS:
            own += [option.replace("_", "-"), *(_take(option, str, remaining) for _ in range(LOADER_OPTIONS[path]))]
        elif path in ("training.seq_len", CONTEXT_LENGTH, field_name(CONTEXT_LENGTH)):
            raise ValueError(f"{option} cannot change the model's length; use --seq-len")
        elif path == "training.global_batch_size":
            config.training.num_tokens_per_train_step = max(_take(option, int, remaining) * seq_len(config), -1)
        elif path == "training.local_batch_size":
            sequences = _take(option, int, remaining)
        else:
            changed[path] = _set_field(config, option, path, remaining)
    if microbatches(config) != before and "training.num_tokens_per_microbatch_per_dp_rank" not in changed:
        sequences = sequences or tokens * before // seq_len(config)  # a pipeline splits the batch, as in 0.3
    if sequences is not None:
        set_batch_size(config, sequences)
    for path, is_on in switches.items():
        set_field(config, path, is_on)
    for section in (config.training, *changed.values()):
        dataclasses.replace(section)  # the constructor validates
    _prepared.set(config)
    return ConfigLoader().load(["--module", __name__, "--config", prepared_config.__name__, *own])


def _open_sections(config: Any, arguments: list[str]) -> dict[str, bool]:
    """Creates the sections that have replaced a flag, if options need them. Returns the flags to set afterward.

    As in 0.4, an option may set a field of a feature that stays off.
    """
    switches = dict(filter(None, map(_as_switch, arguments)))
    paths = [argument.removeprefix("--").partition("=")[0].replace("-", "_") for argument in arguments]
    renamed = [field_name(path) for path in paths if field_name(path) != path]
    for flag, (section, _) in release.SWITCHES.items():
        has_options = any(path.startswith(f"{section}.") for path in renamed)
        if has_options:
            switches.setdefault(flag, get_field(config, section) is not None)
        if has_options or switches.get(flag):
            set_field(config, flag, True)
    return switches


def _without_negation(path: str) -> str:
    """Returns the field that an option such as `--section.no-field` turns off."""
    section, dot, name = path.rpartition(".")
    return section + dot + name.removeprefix("no_")


def _as_switch(argument: str) -> tuple[str, bool] | None:
    """Returns the name and the value of a flag that this version has as a section."""
    path = argument.removeprefix("--").replace("-", "_")
    flag = _without_negation(path)
    return (flag, flag == path) if argument.startswith("--") and flag in release.SWITCHES else None


def _set_field(config: Any, option: str, path: str, remaining: deque[str]) -> Any:
    """Sets a dotted field from the next argument, or as a flag. Returns its section."""
    positive = _without_negation(path)
    *parents, name = field_name(positive).split(".")
    section = config
    for parent in parents:
        _field_type(section, parent, option)
        section = getattr(section, parent)
        if not dataclasses.is_dataclass(section):
            raise ValueError(f"{option}: the config has no section {parent}; set it in the config function")
    value: Any
    if positive != path and isinstance(getattr(section, name, None), bool):
        value = False
    else:
        name = name if positive == path else f"no_{name}"
        kind = _field_type(section, name, option)
        value = True if kind is bool else _take(option, kind, remaining)
    if name in BUILT_INTO_MODEL and value != getattr(section, name):
        raise ValueError(f"{option}: the model is built from this field; set it in the config function")
    try:
        setattr(section, name, value)
    except dataclasses.FrozenInstanceError:
        raise ValueError(f"{option} is read-only; set it in the config function") from None
    return section


def _field_type(section: Any, name: str, option: str) -> Any:
    kinds = {item.name: item.type for item in dataclasses.fields(section)}
    if name not in kinds:
        similar = "".join(f"; did you mean {match}?" for match in difflib.get_close_matches(name, kinds, 1))
        raise ValueError(f"{option}: there is no field {name}{similar}")
    try:
        return typing.get_type_hints(type(section))[name] if isinstance(kinds[name], str) else kinds[name]
    except NameError:  # an annotation of this section names a class that is not imported
        return type(getattr(section, name))


def _take(option: str, kind: Any, remaining: deque[str]) -> Any:
    if not remaining or remaining[0].startswith("--"):
        raise ValueError(f"{option} needs a value")
    text = remaining.popleft()
    choices = typing.get_args(kind) if typing.get_origin(kind) in (typing.Union, types.UnionType) else (kind,)
    if text == "None" and types.NoneType in choices:
        return None
    for choice in choices:
        with contextlib.suppress(ValueError, KeyError):
            if choice in (int, float, str):
                return choice(text)
            if choice == list[str]:
                return text.split(",") if text else []
            if choice is bool or typing.get_origin(choice) is typing.Literal:
                return {str(value): value for value in typing.get_args(choice) or (True, False)}[text]
    raise ValueError(f"{option}: {text!r} is not a valid {kind.__name__ if isinstance(kind, type) else kind}")
