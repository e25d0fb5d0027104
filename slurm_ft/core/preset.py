"""The conventions of a program that keeps its own checkpoints: how it resumes, saves on request and completes a write.

The bundled presets are in settings/presets.toml, and train/single_replica/presets/ applies them. Ranks import this
module, so it needs only the standard library.
"""

from __future__ import annotations

import functools
import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

PLACEHOLDER = re.compile(r"\{([^{}]*)\}")
NUMBERS = ("step", "epoch")
"""The placeholders of a pattern that stand for digits. Any other stands for a part of one path component."""
PATH_PLACEHOLDERS = ("checkpoint", "directory")
RANK = "rank"
OWN_ARGS = "{args}"
"""The word of `resume_args` that stands for the user's arguments."""
ADDED_ARGUMENTS = "before its first step, with the added arguments"
"""Marks the description of a failure that the resume arguments may have caused."""
REHEARSAL = "rehearsal: restarting from the checkpoint of step"
"""Begins the description of the restart for `--rehearse`, which is the cause of nothing."""
TOTAL_STEPS = re.compile(r"[\w.-]+( / [\w.-]+)?")
PATTERN_HINT = "give the end of a checkpoint's path, such as `ckpt.pt` or `checkpoints/step_{step}`"


@dataclass(frozen=True)
class Preset:
    """How a program with its own training loop saves and resumes. The default describes no program.

    Attributes:
        name: The name in messages.
        checkpoints: Patterns for the end of a checkpoint's path, which is a file or a directory. `{step}` and `{epoch}`
            match digits, and `*` and other placeholders match within one path component.
        resume_args: The arguments that make the program resume. They may contain `{checkpoint}`, `{directory}` (its
            parent), `{shards}` (its `model*.safetensors`, relative to that parent and joined by commas) and the
            placeholders of the patterns. They follow the user's arguments, unless the word `{args}` says where those
            go. Empty if the program resumes by itself.
        remove_args: The user's arguments to remove when resuming, such as `--finetune --ckpt-step N`.
        tracker: A file beside the checkpoints, to which the program writes the step or name of the newest complete one.
        files: The files that the program writes last, in the checkpoint's directory or beside its file. `{rank}` stands
            for each rank.
        save_signal: The default for `--save-signal`.
        total_steps: The options that may give the last training step, each as `OPTION` or `OPTION / OPTION`.
        caveat: A warning for the job log, such as that the preset has not run with its program.
    """

    name: str = ""
    checkpoints: tuple[str, ...] = ()
    resume_args: str = ""
    remove_args: str = ""
    tracker: str = ""
    files: tuple[str, ...] = ()
    save_signal: str = ""
    total_steps: tuple[str, ...] = ()
    caveat: str = ""

    @property
    def is_set(self) -> bool:
        """Whether this describes a program."""
        return self != Preset()

    def problems(self) -> list[tuple[str, str]]:
        """Returns a (message, hint) pair for the first invalid field. Later checks depend on the earlier ones."""
        if not self.is_set:
            return []
        problem = next(self._problems(), None)
        if problem is None:
            return []
        message, hint = problem
        if self.name:
            message = f"preset `{self.name}`: {message}"
        return [(message, hint)]

    def _problems(self) -> Iterator[tuple[str, str]]:
        if not self.checkpoints:
            yield "no pattern says where the checkpoints are", f"with --checkpoints or `checkpoints`, {PATTERN_HINT}"
        for pattern in self.checkpoints:
            if why := _pattern_problem(pattern):
                yield f"the pattern `{pattern}` {why}", PATTERN_HINT
        captured = set.intersection(*(set(PLACEHOLDER.findall(pattern)) for pattern in self.checkpoints))
        yield from _argument_problems(
            "resume_args", self.resume_args, {*captured, *PATH_PLACEHOLDERS, "shards", "args"}
        )
        is_one_word = self.resume_args.count(OWN_ARGS) == shlex.split(self.resume_args).count(OWN_ARGS) <= 1
        if not is_one_word and "args" not in captured:
            yield f"resume_args may have {OWN_ARGS} once, as a word of its own", "write `--resume {checkpoint} {args}`"
        yield from _argument_problems("remove_args", self.remove_args, set())
        for file in self.files:
            if not file or file.startswith("/") or "*" in file:
                yield f"files has `{file}`", "name a file relative to the checkpoint, without wildcards"
            yield from _placeholder_problems("files", file, {*captured, RANK})
        if re.search(r"[/*{}]", self.tracker):
            yield f"tracker is `{self.tracker}`", "give the plain name of a file beside the checkpoints"
        for total in self.total_steps:
            if not TOTAL_STEPS.fullmatch(total):
                yield f"total_steps has `{total}`", "write `--steps` or `--samples / --batch-size`"
        if self.total_steps and "step" not in captured:
            yield "total_steps needs the step of each checkpoint", "add {step} to every pattern"


def _pattern_problem(pattern: str) -> str | None:
    """Says what is wrong with a pattern for checkpoints, or returns None if it is valid."""
    names = PLACEHOLDER.findall(pattern)
    literal = PLACEHOLDER.sub("", pattern)
    if "://" in pattern:
        return "is a URL, but only files can be observed"
    if re.search(r"[{}]", literal):
        return "has an unmatched brace"
    if re.search(r"\*\*|[?\[]|^~|\$|(^|/)\.\.(/|$)", literal):
        return "may not contain `**`, `?`, `[`, `~`, `$` or `..`"
    for name in names:
        if not re.fullmatch(r"[a-z]\w*", name, re.ASCII) or name in (*PATH_PLACEHOLDERS, RANK):
            return f"cannot have the placeholder {{{name}}}"
        if names.count(name) > 1:
            return f"has {{{name}}} twice"
    is_specific = literal.strip("*/.") or set(names) & set(NUMBERS)
    return None if is_specific else "would match every file"


def _argument_problems(field: str, text: str, known: set[str]) -> Iterator[tuple[str, str]]:
    try:
        shlex.split(text)
    except ValueError as error:
        yield f"{field} is `{text}`: {str(error).lower()}", "quote the arguments as in a shell"
    yield from _placeholder_problems(field, text, known)


def _placeholder_problems(field: str, text: str, known: set[str]) -> Iterator[tuple[str, str]]:
    listed = ", ".join(f"{{{name}}}" for name in sorted(known))
    hint = f"use {listed}, or a placeholder that every pattern has" if known else "it takes no placeholders"
    for name in PLACEHOLDER.findall(text):
        if name not in known:
            yield f"{field} has the unknown placeholder {{{name}}}", hint
    if re.search(r"[{}]", PLACEHOLDER.sub("", text)):
        yield f"{field} has an unmatched brace in `{text}`", hint


@functools.lru_cache
def _regex(pattern: str) -> re.Pattern[str]:
    def translate(part: str) -> str:
        if part == "*":
            return "[^/]*"
        if not PLACEHOLDER.fullmatch(part):
            return re.escape(part)
        name = part[1:-1]
        value = "[0-9]+" if name in NUMBERS else "[^/]+"
        return f"(?P<{name}>{value})"

    relative = "/".join(part for part in pattern.split("/") if part not in ("", "."))
    body = "".join(map(translate, re.split(r"(\*|\{[^{}]*\})", relative)))
    parents = "" if pattern.startswith("/") else ".*"
    return re.compile(f"{parents}/{body}(?=/|$)")


def find_checkpoint(patterns: tuple[str, ...], path: str) -> tuple[str, dict[str, str]] | None:
    """Returns the checkpoint that an absolute path is or lies in, with the values of the pattern's placeholders."""
    matches = filter(None, (_regex(pattern).match(path) for pattern in patterns))
    innermost = max(matches, key=lambda match: match.end(), default=None)
    return (innermost[0], innermost.groupdict()) if innermost else None


def fill(text: str, values: Mapping[str, object]) -> str:
    """Replaces the placeholders in `text`."""
    return PLACEHOLDER.sub(lambda match: str(values[match[1]]), text)
