"""A user's own sbatch script, with `#SBATCH` lines and `# SLURM_FT` lines.

The mark is written with a blank: sbatch refuses a script in which a line begins with `#SLURM`, since it takes
that for a misspelt `#SBATCH`. `#SLURM_FT` is understood as well; then a copy with the blank is submitted.

The script is submitted as it is otherwise. What the command line says goes to sbatch as options, which win over lines;
what the `# SLURM_FT` lines and the command line say to `slurm-ft run` goes along in variables: the lines
stand below the options of the script's own `slurm-ft run`, the command line above them. A script that was
submitted with plain sbatch has no such variables: then `lines_of_job` asks Slurm for the script, once.

`remarks` and `check_launch` are what its owner is told before it is submitted, each with what to write.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path, PurePath

from slurm_ft.errors import UsageError
from slurm_ft.submit import launch_line, sbatch_lines
from slurm_ft.text_files import detect_encoding

DASHES = "\u2010-\u2015\u2212"
"""What word processors make of one or two `-`."""
DIRECTIVE = re.compile(r"#[ \t]?SLURM_FT(?:[ \t:]+|$)")
LOOSE_DIRECTIVE = re.compile(rf"[ \t]*#[ \t]*SLURM[-_]FT[ \t]*:?[ \t]*(?=[-{DASHES}])", re.IGNORECASE)
TYPED_DASH = re.compile(rf"(?<!\S)-?[{DASHES}]+-?(?=\w)")
CURLY = re.compile("[\u201c-\u201f]")


@dataclass(frozen=True)
class Script:
    """A script's lines: sbatch's options by their long names, and the words for `slurm-ft run`. Of a heterogeneous job
    these are the options of the first component."""

    path: Path
    options: Mapping[str, str]
    run_args: tuple[str, ...]
    text: str = ""
    components: int = 1

    @property
    def name(self) -> str:
        return without_suffix(self.options.get("job-name") or self.path.name)

    @cached_property
    def launches(self) -> list[launch_line.Launch]:
        return launch_line.launches(self.text)


def without_suffix(job_name: str) -> str:
    """What a run is called in a job of this name: one without a name of its own has that of its script."""
    return re.sub(r"(?<=.)\.(sh|bash|sbatch|slurm|job)$", "", job_name, flags=re.IGNORECASE)


def find(command: Sequence[str]) -> Script | None:
    """The job script that a command's first word is, or None: then it is a program for the ranks.

    A job script has lines for sbatch or for us, or is a shell script that calls `slurm-ft run`. Raises UsageError for
    one that sbatch would refuse as it was saved.
    """
    path = Path(command[0]) if command else None
    if path is None or not path.is_file():
        return None
    with path.open("rb") as file:
        content = file.read(1 << 20)
    encoding, _ = detect_encoding(content)
    text = content.decode(encoding, errors="replace")
    if not content:
        raise UsageError(f"{path} is empty", "write the script, or the command that the ranks are to run")
    if ("\0" in text and not text.startswith("#!")) or not _is_job_script(text.replace("\r", "\n")):
        return None
    _check_file_format(content, path)
    return parse(text, path)


def is_shell_script(text: str) -> bool:
    first, _, _ = text.lstrip().partition("\n")
    return not first.startswith("#!") or any(PurePath(word).name in launch_line.SHELLS for word in first[2:].split())


def _is_job_script(text: str) -> bool:
    shell = is_shell_script(text)
    lines = text.split("\n") if shell else sbatch_lines.header_lines(text)
    if any(line.startswith(sbatch_lines.PREFIX) or _match_directive(line) is not None for line in lines):
        return True
    return shell and launch_line.calls_run(text)


def _check_file_format(content: bytes, path: Path) -> None:
    """Raises UsageError for a file that sbatch refuses, whatever it says."""
    _, words = detect_encoding(content)
    name = shlex.quote(str(path))
    if words:
        way = f"sed -i '1s/^\\xEF\\xBB\\xBF//' {name}" if words.startswith("UTF-8") else f"iconv -t utf-8 {name} > NEW"
        raise UsageError(f"{path} is saved as {words}, which sbatch does not take for a script", f"`{way}` mends it")
    if not content.startswith(b"#!"):
        raise UsageError(
            f"{path} does not begin with `#!`, and sbatch takes no other file for a script",
            "write `#!/bin/bash` as its first line, with nothing before it",
        )
    if b"\0" in content:
        number = content.count(b"\n", 0, content.index(b"\0")) + 1
        raise UsageError(
            f"{path} has a NUL character in line {number}, and sbatch takes no such script",
            f"`tr -d '\\0' < {name} > NEW` leaves it out",
        )
    if b"\r" in content and b"\n" not in content:
        raise UsageError(f"{path} has the line ends of an old Mac", f"`tr '\\r' '\\n' < {name} > NEW` mends it")
    if b"\r\n" in content:
        raise UsageError(
            f"{path} has the line ends of Windows, which sbatch refuses", f"`sed -i 's/\\r$//' {name}` mends it"
        )


def parse(text: str, path: Path) -> Script:
    """A script's lines. Raises UsageError for one whose quotes do not match, or that means something and does not say
    it in a way that can be read."""
    said: list[str] = []
    words: list[str] = []
    components = 1
    for number, line in enumerate(sbatch_lines.header_lines(text), 1):
        try:
            own = _directive_args(line)
            if own is not None:
                words += own
            elif line.startswith(sbatch_lines.PREFIX):
                found = sbatch_lines.split_line(line[len(sbatch_lines.PREFIX) :])
                components += sbatch_lines.begins_component(found)
                said += found if components == 1 else []
                _check_dashes(found)
        except ValueError as error:
            hint = "quotes come in pairs" if "quot" in str(error) else "see docs/sbatch-scripts.md"
            raise UsageError(f"{path}, line {number}: {error}", hint) from None
    return Script(path, sbatch_lines.parse_options(said), tuple(words), text, components)


def _match_directive(line: str) -> re.Match[str] | None:
    return DIRECTIVE.match(line) or LOOSE_DIRECTIVE.match(line)


def _directive_args(line: str) -> list[str] | None:
    """What a `# SLURM_FT` line says, or None for another line. Raises ValueError for one that says nothing readable."""
    line = re.sub("[\u00a0\u2007\u202f]", " ", line).rstrip()
    mark = _match_directive(line)
    if mark is None:
        return None
    rest = TYPED_DASH.sub("--", line[mark.end() :])
    if "\ufffd" in rest:
        raise ValueError("a letter of it is not UTF-8")
    if CURLY.search(rest):
        raise ValueError("it has curly quotes in it, where \" or ' is meant")
    found = shlex.split(rest, comments=True)
    if found and not found[0].startswith("-"):
        raise ValueError(f"`{found[0]}` is no option; write `# SLURM_FT --{found[0].lstrip(':')}`")
    return found


def _check_dashes(found: Sequence[str]) -> None:
    for word in found:
        if re.match(f"-?[{DASHES}]", word):
            raise ValueError(f"`{word}` begins with a word processor's dash; write `{TYPED_DASH.sub('--', word)}`")


def options_with(script: Script, more: Sequence[str]) -> dict[str, str]:
    """The options of the script's job, where `more` stand on the command line."""
    return {**script.options, **sbatch_lines.parse_options(word for option in more for word in option.split())}
