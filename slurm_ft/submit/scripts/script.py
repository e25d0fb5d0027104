"""Recognizes and parses a user's sbatch script, with its `#SBATCH` and `# SLURM_FT` lines.

`# SLURM_FT` has a space because sbatch rejects lines that start with `#SLURM` as misspellings of `#SBATCH`. `#SLURM_FT`
is accepted too: script_submission.py then submits a copy with the space added.

In a job, `slurm-ft submit` passes the `# SLURM_FT` lines in the environment. After plain sbatch, the script is fetched
from Slurm instead.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath

from slurm_ft import env
from slurm_ft.errors import TryAgain, UsageError
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE, command_environment
from slurm_ft.submit.scripts import run_line, sbatch_lines
from slurm_ft.submit.scripts.shell import SHELLS
from slurm_ft.util import lookup
from slurm_ft.util.text_files import detect_encoding

MAX_SCRIPT_BYTES = 64 << 20
"""Far more than the 4 MiB that Slurm accepts by default."""
DASHES = "\u2010-\u2015\u2212"
"""The Unicode dashes that word processors substitute for `-` or `--`."""
DIRECTIVE = re.compile(r"#[ \t]?SLURM_FT(?:[ \t:]+|$)")
LOOSE_DIRECTIVE = re.compile(rf"[ \t]*#[ \t]*SLURM[-_]FT[ \t]*:?[ \t]*(?=[-{DASHES}])", re.IGNORECASE)
TYPED_DASH = re.compile(rf"(?<!\S)-?[{DASHES}]+-?(?=\w)")
CURLY = re.compile("[\u201c-\u201f]")
FETCH_DELAYS = (0.0, 2.0, 5.0, 10.0)
"""Seconds to wait before each attempt to fetch the script from Slurm."""


@dataclass(frozen=True)
class Script:
    """A parsed sbatch script.

    Attributes:
        path: The script file.
        options: The #SBATCH options by long name. For a heterogeneous job, those of the first component.
        run_args: The arguments for `slurm-ft run` from the `# SLURM_FT` lines.
        text: The whole script.
        components: The number of components of a heterogeneous job; otherwise 1.
    """

    path: Path
    options: Mapping[str, str]
    run_args: tuple[str, ...]
    text: str = ""
    components: int = 1

    @property
    def name(self) -> str:
        return without_suffix(self.options.get("job-name") or self.path.name)


def without_suffix(job_name: str) -> str:
    """Derives a run name from a job name, which by default is the script's file name."""
    return re.sub(r"(?<=.)\.(sh|bash|sbatch|slurm|job)$", "", job_name, flags=re.IGNORECASE)


def find(command: Sequence[str]) -> Script | None:
    """Returns the parsed script if `command[0]` is a job script, or None if it is a program for the ranks.

    A job script has `#SBATCH` or `# SLURM_FT` lines, or is a shell script that calls `slurm-ft run`. Raises UsageError
    if sbatch would reject its file format.
    """
    if not command:
        return None
    path = Path(command[0])
    if not lookup.is_file(path):
        return None
    with path.open("rb") as file:
        content = file.read(1 << 20)
        if content.startswith(b"#!"):
            content += file.read(MAX_SCRIPT_BYTES)
    encoding, _ = detect_encoding(content)
    text = content.decode(encoding, errors="replace")
    if not content:
        raise UsageError(f"{path} is empty", "pass an sbatch script or a training command")
    is_binary = "\0" in text and not text.startswith("#!")
    if is_binary or not _is_job_script(text.replace("\r", "\n")):
        return None
    _check_file_format(content, path)
    return parse(text, path)


def is_shell_script(text: str) -> bool:
    """Returns whether the text's `#!` line names a shell, or is missing."""
    first, _, _ = text.lstrip().partition("\n")
    return not first.startswith("#!") or any(PurePath(arg).name in SHELLS for arg in first[2:].split())


def _is_job_script(text: str) -> bool:
    shell = is_shell_script(text)
    lines = text.split("\n") if shell else sbatch_lines.header_lines(text)
    if any(line.startswith(sbatch_lines.PREFIX) or _match_directive(line) is not None for line in lines):
        return True
    return shell and bool(run_line.run_commands(text))


def _check_file_format(content: bytes, path: Path) -> None:
    """Raises UsageError if sbatch would reject the file's encoding, first line or line endings."""
    _, description = detect_encoding(content)
    name = shlex.quote(str(path))
    if description:
        fix = (
            f"sed -i '1s/^\\xEF\\xBB\\xBF//' {name}"
            if description.startswith("UTF-8")
            else f"iconv -t utf-8 {name} > NEW"
        )
        raise UsageError(f"{path} is saved as {description}, which sbatch does not accept", f"fix it with `{fix}`")
    if not content.startswith(b"#!"):
        raise UsageError(
            f"{path} does not begin with `#!`, which sbatch requires",
            "write `#!/bin/bash` as its first line, with nothing before it",
        )
    if b"\0" in content:
        number = content.count(b"\n", 0, content.index(b"\0")) + 1
        raise UsageError(
            f"{path} has a NUL character in line {number}, which sbatch does not accept",
            f"`tr -d '\\0' < {name} > NEW` removes it",
        )
    if b"\r" in content and b"\n" not in content:
        raise UsageError(f"{path} has classic Mac line endings (CR)", f"`tr '\\r' '\\n' < {name} > NEW` fixes them")
    if b"\r\n" in content:
        raise UsageError(
            f"{path} has Windows line endings (CRLF), which sbatch does not accept",
            f"`sed -i 's/\\r$//' {name}` fixes them",
        )


def parse(text: str, path: Path) -> Script:
    """Parses a script's header. Raises UsageError, with the line number, for a malformed directive."""
    sbatch_args: list[str] = []
    run_args: list[str] = []
    components = 1
    for number, line in enumerate(sbatch_lines.header_lines(text), 1):
        try:
            directive = _directive_args(line)
            if directive is not None:
                run_args += directive
            elif line.startswith(sbatch_lines.PREFIX):
                args = sbatch_lines.split_line(line[len(sbatch_lines.PREFIX) :])
                if sbatch_lines.begins_component(args):
                    components += 1
                if components == 1:
                    sbatch_args += args
                _check_dashes(args)
        except ValueError as error:
            hint = "use matching straight quotes" if "quot" in str(error) else "see `slurm-ft docs jobs`"
            raise UsageError(f"{path}, line {number}: {error}", hint) from None
    return Script(path, sbatch_lines.parse_options(sbatch_args), tuple(run_args), text, components)


def _match_directive(line: str) -> re.Match[str] | None:
    return DIRECTIVE.match(line) or LOOSE_DIRECTIVE.match(line)


def _directive_args(line: str) -> list[str] | None:
    """Returns the arguments of a `# SLURM_FT` line, or None for any other line. Raises ValueError if malformed."""
    line = re.sub("[\u00a0\u2007\u202f]", " ", line).rstrip()
    match = _match_directive(line)
    if match is None:
        return None
    rest = TYPED_DASH.sub("--", line[match.end() :])
    if "\ufffd" in rest:
        raise ValueError("the line is not valid UTF-8")
    if CURLY.search(rest):
        raise ValueError("the line has curly quotes instead of \" or '")
    args = shlex.split(rest, comments=True)
    if args and not args[0].startswith("-"):
        raise ValueError(f"`{args[0]}` is not an option; write `# SLURM_FT --{args[0].lstrip(':')}`")
    return args


def _check_dashes(args: Sequence[str]) -> None:
    for arg in args:
        if re.match(f"-?[{DASHES}]", arg):
            raise ValueError(f"`{arg}` begins with a word processor's dash; write `{TYPED_DASH.sub('--', arg)}`")


def options_with(script: Script, overrides: Sequence[str]) -> dict[str, str]:
    """Returns the script's sbatch options, overridden by the command-line options `overrides`."""
    return {**script.options, **sbatch_lines.parse_options(arg for option in overrides for arg in option.split())}


def submit_variables(script: Script | None) -> dict[str, str]:
    """Returns the variables that `slurm-ft submit` would have set, for a job submitted with plain sbatch."""
    if script is None:
        return {env.LINES: ""}
    return {env.LINES: shlex.join(script.run_args), env.SIGNAL: script.options.get("signal", "")}


def fetch_job_script(environ: Mapping[str, str]) -> Script | None:
    """Fetches the current job's batch script from Slurm. Returns None if there is none.

    Raises TryAgain if Slurm is unreachable, because ignoring the script would start the run with the wrong options.
    """
    job_id = environ.get("SLURM_JOB_ID")
    if not job_id:
        return None
    argv = ["scontrol", "write", "batch_script", job_id, "-"]
    reason = ""
    for delay in FETCH_DELAYS:
        time.sleep(delay)
        try:
            result = subprocess.run(argv, env=command_environment(environ), capture_output=True, timeout=30)
        except FileNotFoundError:
            return None
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = str(error)
            continue
        if result.returncode == 0:
            return parse(result.stdout.decode(errors="replace"), Path("the job's script"))
        reason = " ".join(result.stderr.decode(errors="replace").split())
        if not SLURMCTLD_UNREACHABLE.search(reason):
            return None  # the job has no script, as with salloc
    raise TryAgain(
        f"cannot fetch the script of job {job_id} from Slurm: {reason}",
        "the run needs the script's # SLURM_FT lines; retry when Slurm responds",
    )
