"""Compares the specs of two jobs in one run folder: whether they are the same training, and what changed.

The results go into the event log, which other users may read, so they contain no secret values.

Only the command and slurm-ft's options are compared. The contents of files, `--setup` lines, sbatch options and
variables from the user's shell are not.
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import re
import shlex
import zlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from slurm_ft.agent.launchers import strip_launcher
from slurm_ft.core.spec import RunSpec
from slurm_ft.node.rank_command import detect_launcher, is_python, program_index, split_program_flag
from slurm_ft.train import titan

SHELLS = frozenset({"sh", "bash", "zsh"})
SECRET_NAME = re.compile(r"(?i)(token|key|secret|passw(or)?d|credentials?|auth|webhook)(?![a-z])")
HIDDEN = "***"
SHELL_COMMANDS = frozenset({"on_event", "health_check"})
"""Fields whose values may contain secrets anywhere."""
LABELS = {"hosts": "nodes per replica", "ranks_per_host": "ranks per node"}


def program_of(command: Sequence[str]) -> str:
    """Names the training that a command runs, without its arguments.

    Directories, interpreters and launchers do not count: they change with each new checkout or environment.
    """
    argv = tuple(arg for arg in _split_shell(command) if not arg.endswith("slurm_ft/train/bootstrap.py"))
    if argv[0] == "titan":
        defaults = {option.opts[0]: option.default for option in titan.command.params}
        return f"titan{_titan_config(argv, defaults)}"
    if detect_launcher(argv) or not _is_python_or_script(argv[0]):
        argv = _unwrap(argv)
    argv = split_program_flag(argv)
    index = program_index(argv) if is_python(argv[0]) else None
    if index is None:
        return Path(argv[0]).name
    first, value = (*argv[index:], "")[:2]
    if first == "-c":
        return f"python -c <code {zlib.crc32(ascii(value).encode()):08x}>"
    if first == "-m":
        config = _titan_config(argv, {}) if "titan" in value else ""
        return f"python -m {value}{config}"
    return Path(first).name


def _is_python_or_script(argument: str) -> bool:
    return is_python(argument) or argument.endswith(".py")


def _split_shell(command: Sequence[str]) -> tuple[str, ...]:
    """Splits the string of `bash -c STRING` into arguments."""
    has_string = len(command) > 2 and re.fullmatch(r"-\w*c", command[1])
    if Path(command[0]).name in SHELLS and has_string:
        with contextlib.suppress(ValueError):
            if arguments := (*shlex.split(command[2]), *command[3:]):
                return arguments
    return tuple(command)


def _unwrap(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Returns what a shell, a launcher or a wrapper such as `env` or `uv run` starts."""
    inner: tuple[str, ...] = ()
    if Path(argv[0]).name in SHELLS:
        inner = tuple(arg for arg in argv[1:] if not arg.startswith("-"))
    elif detect_launcher(argv) or any(map(_is_python_or_script, argv)):
        inner = strip_launcher(argv)
    return inner or argv


def _titan_config(argv: Sequence[str], defaults: Mapping[str, Any]) -> str:
    """Returns the options that select torchtitan's model, each after a space."""
    words = [part for arg in argv for part in arg.split("=", 1)]
    values = {**defaults, **dict(pairwise(words))}  # maps each word to the next, and so each option to its value
    options = ""
    for name in ("--module", "--config"):
        value = values.get(name)
        if value and isinstance(value, str):
            options += f" {name} {value}"
    return options


def changes(old: RunSpec, new: RunSpec) -> list[str]:
    """Returns one phrase for each difference. A run keeps its `on_event` until another one is given."""
    new = dataclasses.replace(new, force_resume=old.force_resume, on_event=new.on_event or old.on_event)
    return list(_field_changes(old, dataclasses.replace(new, layout=old.layout)))


def _field_changes(old: Any, new: Any, prefix: str = "") -> Iterator[str]:
    for name in (field.name for field in dataclasses.fields(old)):
        before = getattr(old, name)
        after = getattr(new, name)
        label = prefix + LABELS.get(name, name.replace("_", " "))
        if before == after:
            continue
        if dataclasses.is_dataclass(before):
            yield from _field_changes(before, after, "" if isinstance(old, RunSpec) else f"{label} ")
        elif name == "environment":
            for variable in sorted({variable for variable, _ in before.items() ^ after.items()}):
                yield f"--env {variable} {_variable_change(variable, before, after)}"
        elif name == "command":
            yield from _argument_changes(label, _split_shell(before), _split_shell(after))
        elif isinstance(before, tuple):
            yield from _argument_changes(label, before, after)
        elif name in SHELL_COMMANDS:
            yield f"{label} command{'' if after else ' removed'}"
        else:
            yield f"{label} {before!r} -> {after!r}"


def _variable_change(variable: str, old: Mapping[str, str], new: Mapping[str, str]) -> str:
    if variable not in old:
        return "added"
    return "has a new value" if variable in new else "removed"


def _argument_changes(label: str, old: Sequence[str], new: Sequence[str]) -> Iterator[str]:
    before = _arguments(old)
    after = _arguments(new)
    matcher = difflib.SequenceMatcher(None, before, after, autojunk=False)
    for tag, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        removed = " ".join(map(_redact, before[old_start:old_end]))
        added = " ".join(map(_redact, after[new_start:new_end]))
        if tag == "replace":
            yield f"{label} `{removed}` -> `{added}`"
        elif tag == "delete":
            yield f"{label} `{removed}` removed"
        elif tag == "insert":
            yield f"{label} `{added}` added"


def _arguments(argv: Sequence[str]) -> list[str]:
    """Joins each option with its value, so that a changed value is shown with its option."""
    joined: list[str] = []
    for arg in argv:
        if joined and re.fullmatch(r"-[\w.-]+", joined[-1]) and not arg.startswith("--"):
            joined[-1] += f" {arg}"
        else:
            joined.append(arg)
    return joined


def _redact(argument: str) -> str:
    """Hides credentials in URLs, the values of variables, and whatever follows a name such as `--hf-token`."""
    argument = re.sub(r"(?<=://)[^/\s]+(?=@)|(?<=\?)\S+=\S+", HIDDEN, argument)
    name = re.match(r"[A-Z][A-Z\d_]*(?==)", argument) or SECRET_NAME.search(argument)
    if name is None:
        return argument
    return argument[: name.end()] + re.sub(r"(?s)([ =:]).+", rf"\1{HIDDEN}", argument[name.end() :])


def data_position(old: RunSpec, new: RunSpec) -> str:
    """Explains what the changes mean for the position in the training data."""
    before = old.replicas * old.replica.ranks
    after = new.replicas * new.replica.ranks
    is_titan = new.replica.command[0] == "titan"
    if old.replicas == new.replicas and before == after:
        return "unaffected, unless the changes alter the dataset, the batch size or the seed"
    if is_titan:
        repeats = ", and no sequence is repeated" if old.replica.ranks == new.replica.ranks else ""
        return f"the checkpoint holds each replica's loader position{repeats}; the ranks' logs have the details"
    if before == after:
        return f"still {after} ranks, so StepSampler keeps its position; other loaders must reshard by themselves"
    effect = "forward and skips" if after > before else "back and repeats"
    return (
        f"total ranks {before} -> {after}. StepSampler's position is step x ranks x batch size: with "
        f"the same batch size it jumps {effect} examples. GlobalBatchLoader keeps its position; other loaders "
        "must reshard by themselves. An epoch has another number of steps now, so a script must not compute its "
        "epoch from the step"
    )
