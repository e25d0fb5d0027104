"""Command-line options for torchtitan's configs.

torchtitan has no `--section.field VALUE` options. `titan` parses them here, also under their earlier names.
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import types
import typing
from collections import deque
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any

from torchtitan.config import ConfigLoader
from torchtitan.observability import metrics, profiler

from slurm_ft.train.patches import titan
from slurm_ft.train.patches.titan.earlier_names import current_name, path_of
from slurm_ft.train.patches.titan.fields import read, write
from slurm_ft.train.patches.titan.v0_5.config import CONTEXT_LENGTH, microbatches, seq_len, set_batch_size

LOADER_OPTIONS = {"override": 1, "output_dir": 1, "resume_step": 1, "comm_backend": 1, "print_config": 0}
"""torchtitan's own options, with their number of values."""
BUILT_INTO_MODEL = ("enable_sequence_parallel", "expert_parallel_degree", "context_parallel_degree")
"""Recipes derive the model's sharding from these fields, so a later change would make the two disagree."""
MICROBATCH_TOKENS = "training.num_tokens_per_microbatch_per_dp_rank"

_prepared: ContextVar[Any] = ContextVar("prepared")


class Arguments:
    """The part of a command line that has not been read yet. Its methods raise ValueError for a mistake."""

    def __init__(self, arguments: Iterable[str]) -> None:
        self._remaining = deque(arguments)

    def __bool__(self) -> bool:
        return bool(self._remaining)

    def take_option(self) -> str:
        """Reads the next `--option`. In `--option=value`, the value becomes the next argument."""
        option, equals, value = self._remaining.popleft().partition("=")
        if not option.startswith("--"):
            raise ValueError(f"unexpected argument {option!r}")
        if equals:
            self._remaining.appendleft(value)
        return option

    def take_value(self, option: str, kind: Any) -> Any:
        """Reads the value of `option`, whose type annotation is `kind`. In a union, the first type that fits counts."""
        if not self._remaining or self._remaining[0].startswith("--"):
            raise ValueError(f"{option} needs a value")
        text = self._remaining.popleft()
        is_union = typing.get_origin(kind) in (typing.Union, types.UnionType)
        choices = typing.get_args(kind) if is_union else (kind,)
        if text == "None" and types.NoneType in choices:
            return None
        for choice in choices:
            with contextlib.suppress(ValueError):
                return _convert(text, choice)
        name = kind.__name__ if isinstance(kind, type) else kind
        raise ValueError(f"{option}: {text!r} is not a valid {name}")


def _convert(text: str, kind: Any) -> Any:
    """Converts a text to a type that is no union. Raises ValueError if it does not fit, or the type is unsupported."""
    if kind in (int, float, str):
        return kind(text)
    if kind == list[str]:
        return text.split(",") if text else []
    if kind is bool:
        return _choose(text, (True, False))
    if typing.get_origin(kind) is typing.Literal:
        return _choose(text, typing.get_args(kind))
    raise ValueError(kind)


def _choose(text: str, allowed: Iterable[Any]) -> Any:
    by_text = {str(value): value for value in allowed}
    if text not in by_text:
        raise ValueError(text)
    return by_text[text]


def prepared_config() -> Any:
    """The recipe to which torchtitan applies its own options."""
    return _prepared.get()


@dataclasses.dataclass
class _Parsed:
    """What remains to be done once the options have been read.

    Attributes:
        loader_arguments: The options that are torchtitan's own, with their values.
        changed_sections: The section of each field that has been set, by the option's dotted path.
        sequences: The local batch size, if it was given. It depends on other options, and so is applied last.
    """

    loader_arguments: list[str] = dataclasses.field(default_factory=list)
    changed_sections: dict[str, Any] = dataclasses.field(default_factory=dict)
    sequences: int | None = None


def parse_overrides(config: Any, arguments: list[str]) -> Any:
    """Returns `config` with the command-line options applied. Raises ValueError for an invalid option."""
    switches = _open_sections(config, arguments)
    old_microbatches = microbatches(config)
    old_tokens = config.training.num_tokens_per_microbatch_per_dp_rank

    parsed = _read_options(config, Arguments(argument for argument in arguments if _as_switch(argument) is None))

    sequences = parsed.sequences
    must_split_batch = microbatches(config) != old_microbatches and MICROBATCH_TOKENS not in parsed.changed_sections
    if must_split_batch and not sequences:  # a pipeline splits the batch, and does not enlarge it
        sequences = old_tokens * old_microbatches // seq_len(config)
    if sequences is not None:
        set_batch_size(config, sequences)
    for flag, is_on in switches.items():
        _switch(config, flag, is_on)
    for section in (config.training, *parsed.changed_sections.values()):
        dataclasses.replace(section)  # the constructor validates
    _prepared.set(config)
    return ConfigLoader().load(["--module", __name__, "--config", prepared_config.__name__, *parsed.loader_arguments])


def _read_options(config: Any, arguments: Arguments) -> _Parsed:
    """Reads all options, and sets the fields of `config` that depend on no other option."""
    parsed = _Parsed()
    while arguments:
        option = arguments.take_option()
        path = path_of(option)
        if path in LOADER_OPTIONS:
            parsed.loader_arguments.append(option.replace("_", "-"))
            for _ in range(LOADER_OPTIONS[path]):
                parsed.loader_arguments.append(arguments.take_value(option, str))
        elif current_name(path) == CONTEXT_LENGTH:
            raise ValueError(f"{option} cannot change the model's length; use --seq-len")
        elif path == "training.global_batch_size":
            tokens = arguments.take_value(option, int) * seq_len(config)
            config.training.num_tokens_per_train_step = max(tokens, -1)
        elif path == "training.local_batch_size":
            parsed.sequences = arguments.take_value(option, int)
        else:
            parsed.changed_sections[path] = _set_field(config, option, arguments)
    return parsed


def former_flags() -> dict[str, tuple[str, type]]:
    """Returns the flags that have become an optional section or an item of a list, with its field and its class."""
    return {
        "profiler.enable_profiling": ("profiler.trace", profiler.KinetoTraceProfiler.Config),
        "profiler.enable_memory_snapshot": ("profiler.memory_snapshot", profiler.MemorySnapshotProfiler.Config),
        "metrics.enable_tensorboard": ("metrics.loggers", metrics.TensorBoardLogger.Config),
        "metrics.enable_wandb": ("metrics.loggers", metrics.WandBLogger.Config),
    }


def _switch(config: Any, flag: str, is_on: bool) -> None:
    """Adds or removes the section or the item that stands for a former flag. One that is there keeps its settings."""
    path, kind = titan.upstream.former_flags()[flag]
    current = read(config, path)
    if not isinstance(current, list):
        write(config, path, (current or kind()) if is_on else None)
    elif not is_on:
        write(config, path, [item for item in current if not isinstance(item, kind)])
    elif not any(isinstance(item, kind) for item in current):
        write(config, path, [*current, kind()])


def _open_sections(config: Any, arguments: list[str]) -> dict[str, bool]:
    """Creates the sections that have replaced a flag, if options need them. Returns the flags to set afterward.

    An option with an earlier name may set a field of a feature that stays off.
    """
    switches: dict[str, bool] = {}
    for argument in arguments:
        switch = _as_switch(argument)
        if switch is not None:
            flag, is_on = switch
            switches[flag] = is_on
    paths = [path_of(argument.partition("=")[0]) for argument in arguments]
    renamed = [current_name(path) for path in paths if current_name(path) != path]
    for flag, (section, _) in titan.upstream.former_flags().items():
        has_options = any(path.startswith(f"{section}.") for path in renamed)
        if has_options:
            switches.setdefault(flag, read(config, section) is not None)
        if has_options or switches.get(flag):
            _switch(config, flag, True)
    return switches


def _without_negation(path: str) -> str:
    """Returns the field that an option such as `--section.no-field` turns off."""
    section, dot, name = path.rpartition(".")
    return section + dot + name.removeprefix("no_")


def _as_switch(argument: str) -> tuple[str, bool] | None:
    """Returns the name and the value of a flag that this version has as a section."""
    if not argument.startswith("--"):
        return None
    path = path_of(argument)
    flag = _without_negation(path)
    if flag not in titan.upstream.former_flags():
        return None
    return flag, flag == path


def _set_field(config: Any, option: str, arguments: Arguments) -> Any:
    """Sets the field of an option from the next argument, or as a flag. Returns its section."""
    path = path_of(option)
    positive = _without_negation(path)
    is_negated = positive != path
    *parents, name = titan.upstream.field_name(current_name(positive)).split(".")
    section = _find_section(config, parents, option)
    if is_negated and isinstance(getattr(section, name, None), bool):
        _assign(section, name, False, option)
        return section
    if is_negated:  # there is no such flag, so the prefix is part of the field's name
        name = f"no_{name}"
    kind = _field_type(section, name, option)
    value = True if kind is bool else arguments.take_value(option, kind)
    _assign(section, name, value, option)
    return section


def _find_section(config: Any, names: list[str], option: str) -> Any:
    """Returns the nested section to which `names` lead. Raises ValueError if there is none."""
    section = config
    for name in names:
        _field_type(section, name, option)  # raises for an unknown name
        section = getattr(section, name)
        if not dataclasses.is_dataclass(section):
            raise ValueError(f"{option}: the config has no section {name}; set it in the config function")
    return section


def _assign(section: Any, name: str, value: Any, option: str) -> None:
    """Sets a field. Raises ValueError for one that only the config function may set."""
    if name in BUILT_INTO_MODEL and value != getattr(section, name):
        raise ValueError(f"{option}: the model is built from this field; set it in the config function")
    try:
        setattr(section, name, value)
    except dataclasses.FrozenInstanceError:
        raise ValueError(f"{option} is read-only; set it in the config function") from None


def _field_type(section: Any, name: str, option: str) -> Any:
    """Returns the type annotation of a field. Raises ValueError if the section has no such field."""
    kinds = {item.name: item.type for item in dataclasses.fields(section)}
    if name not in kinds:
        similar = "".join(f"; did you mean {match}?" for match in difflib.get_close_matches(name, kinds, 1))
        raise ValueError(f"{option}: there is no field {name}{similar}")
    try:
        return typing.get_type_hints(type(section))[name] if isinstance(kinds[name], str) else kinds[name]
    except NameError:  # an annotation of this section names a class that is not imported
        return type(getattr(section, name))
