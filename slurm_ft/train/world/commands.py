"""Finds the files that a command line or a shell script uses. Python's hooks cannot see those."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence

from slurm_ft import env
from slurm_ft.train.world.locations import Locations, is_config
from slurm_ft.train.world.pins import MAX_COPY_BYTES, Pins, read_file

SHELLS = frozenset({"sh", "bash", "dash", "zsh", "ksh"})
SOURCES = frozenset({"source", "."})
SCRIPT_SUFFIXES = (".sh", ".bash", ".sbatch", ".slurm")
SHELL_SHEBANG = re.compile(rb"#!.*\b(ba|da|z|k)?sh\b")
WRITE_ALL_OPERANDS = frozenset({"tee", "mv", "rm", "touch", "truncate"})
WRITE_LAST_OPERAND = frozenset({"cp", "rsync", "ln"})
EDIT_IN_PLACE = frozenset({"sed", "perl", "yq"})
EXTRACT = frozenset({"awk", "gawk", "sed", "grep", "yq", "jq", "cut", "head", "tail", "envsubst"})
"""Programs with which a script takes values from a config file."""
COPY = frozenset({"cp", "rsync", "cat"})
"""These may only archive or print a file that Python also reads."""
MAX_SCRIPTS = 50


def pin_command(command: Sequence[str], environ: Mapping[str, str]) -> str:
    """Records the scripts and config files of a rank's command. In a restart, describes a change or returns ''."""
    pins = Pins(environ, "command")
    if pins.is_restart:
        return pins.find_change()
    locations = Locations(environ)
    workdir = environ[env.WORKDIR]
    configs = list(named_configs(command))
    pending = [(list(command), workdir), *((line, workdir) for line in inline_commands(command))]
    extracted: list[str] = []
    scripts: set[str] = set()
    while pending and len(scripts) < MAX_SCRIPTS:
        words, directory = pending.pop()
        for name in written_files(words):
            pins.note_written(os.path.normpath(os.path.join(workdir, name)))
        configs += named_configs(_after("--config_file", words))  # accelerate's, which no rank reads
        for file in _called_scripts(words, [workdir, directory]):
            path = locations.own_path(file)
            if path and path not in scripts and not pins.is_recent(path) and not _is_site_script(path, locations):
                scripts.add(path)
                pins.add_digest(path, "a shell script cannot be pinned")
                text = (read_file(path, MAX_COPY_BYTES) or b"").partition(b"\0")[0].decode(errors="replace")
                lines = list(_with_literal_variables(split_commands(text)))
                configs += _read_by(COPY, lines)
                extracted += _read_by(EXTRACT, lines)
                pending += [(line, os.path.dirname(path)) for line in split_commands(text)]
    digest_named(pins, [locations.own_path(os.path.join(workdir, name)) for name in configs])
    for path in (locations.own_path(os.path.join(workdir, name)) for name in extracted):
        if os.path.isfile(path) and not pins.is_recent(path):
            pins.add_digest(path, "a shell script reads it, so it cannot be pinned")
    return ""


def _with_literal_variables(lines: Iterable[list[str]]) -> Iterator[list[str]]:
    """Expands variables such as `CONFIG=a.yaml`, and also yields the commands inside a quoted `$(...)`."""
    values: dict[str, str] = {}
    for line in lines:
        words = [re.sub(r"\$\{?(\w+)\}?", lambda name: values.get(name[1], name[0]), word) for word in line]
        for word in words:
            if assignment := re.fullmatch(r"(\w+)=([^$]+)", word):
                values[assignment[1]] = assignment[2]
            for inner in re.findall(r"\$\((.+)\)", word):
                yield from split_commands(inner)
        yield words


def _read_by(programs: frozenset[str], lines: Iterable[list[str]]) -> Iterator[str]:
    """Yields the config files that are operands of these programs, and that those do not write."""
    for words in lines:
        program = next((word for word in words if word not in ("do", "then", "else", "if", "{")), "")
        if os.path.basename(program) in programs:
            written = written_files(words)
            yield from (name for name in named_configs(words) if name not in written)


def _is_site_script(path: str, locations: Locations) -> bool:
    """Returns whether a script belongs to the cluster's software, such as Lmod or Spack, which others update."""
    return not locations.is_below_workdir(path) and os.stat(path).st_uid != os.geteuid()


def digest_named(pins: Pins, paths: Iterable[str]) -> None:
    """Records the config files that a command line names, in case that compiled code reads them."""
    for path in paths:
        if os.path.isfile(path) and not pins.is_recent(path):
            pins.add_digest(path, "no Python process has read it, so it is not pinned", until_read=True)


def named_configs(words: Sequence[str]) -> Iterator[str]:
    """Yields the config files among the arguments, also in the form `--option=FILE`."""
    return filter(is_config, (word.rpartition("=")[2] for word in words))


def _after(option: str, words: Sequence[str]) -> list[str]:
    return [
        word for index, word in enumerate(words) if word.startswith(f"{option}=") or option in words[index - 1 : index]
    ]


def inline_commands(argv: Sequence[str]) -> Iterator[list[str]]:
    """Yields the commands in the text of `bash -c TEXT`."""
    for index, word in enumerate(argv[:-1]):
        if re.fullmatch(r"-[a-z]*c", word) and SHELLS.intersection(map(os.path.basename, argv[:index])):
            yield from split_commands(argv[index + 1])


def split_commands(text: str) -> Iterator[list[str]]:
    """Yields the words of each simple command in a shell script, without expanding them."""
    for line in text.replace("\\\n", " ").splitlines():
        lexer = shlex.shlex(re.sub(r"(^|\s)#.*", "", line), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        lexer.commenters = ""
        words: list[str] = []
        try:
            for word in lexer:
                if word in (";", "&", "&&", "|", "||", "(", ")"):
                    yield words
                    words = []
                else:
                    words.append(word)
        except ValueError:  # a quotation that continues on the next line
            pass
        yield words


def written_files(words: Sequence[str]) -> list[str]:
    """Returns the files that a simple command evidently writes."""
    written = [words[index + 1] for index, word in enumerate(words[:-1]) if word in (">", ">>", "&>", "&>>", ">|")]
    end = next((index for index, word in enumerate(words) if word.startswith(("<", ">", "&>"))), len(words))
    program, *arguments = [word for word in words[:end] if word not in ("do", "then", "else", "{")] or [""]
    program = os.path.basename(program)
    operands = [word for word in arguments if not word.startswith("-")]
    edits_in_place = program in EDIT_IN_PLACE and any(re.match(r"-[a-zA-Z]*i|--in-?place", word) for word in arguments)
    if program in WRITE_ALL_OPERANDS:
        written += operands
    elif edits_in_place:
        written += operands[1:] or operands  # the first is the expression
    elif program in WRITE_LAST_OPERAND:
        written += operands[-1:]
    # A copy or move into a directory does not write the files that are there.
    target = operands[-1] if operands else ""
    is_directory = os.path.isdir(target) or target.endswith("/")
    is_replaced = program == "rm" or (program == "ln" and os.path.islink(target))
    if is_directory and not is_replaced:
        written = [name for name in written if name != target]
    return [name for name in written if os.path.basename(name.rstrip("/")) not in ("", ".", "..")]


def _called_scripts(words: Sequence[str], directories: Sequence[str]) -> Iterator[str]:
    for index, word in enumerate(words):
        name = re.sub(r".*(\$\w+|[})`])/", "", word)  # as in "$(dirname "$0")/env.sh"
        previous = os.path.basename(words[index - 1]) if index else ""
        is_sourced = index == 1 and previous in SOURCES
        is_called = is_sourced or previous in SHELLS or name.endswith(SCRIPT_SUFFIXES)
        for path in (os.path.join(directory, name) for directory in directories):
            if os.path.isfile(path) and (is_called or SHELL_SHEBANG.match(read_file(path, MAX_COPY_BYTES) or b"")):
                yield path
                break
