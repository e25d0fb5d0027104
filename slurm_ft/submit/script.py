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

import contextlib
import os
import re
import shlex
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path, PurePath

import click

from slurm_ft import env, paths
from slurm_ft.agent.environ import into_job
from slurm_ft.errors import TryAgain, UsageError
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.client import SubmittedJob
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE, command_environment
from slurm_ft.submit import launch_line, sbatch_lines
from slurm_ft.submit.slurm_job import job_in, refusal, refused, sbatch, waits_for_nodes

DASHES = "\u2010-\u2015\u2212"
"""What word processors make of one or two `-`."""
OWN_MARK = re.compile(r"#[ \t]?SLURM_FT(?:[ \t:]+|$)")
LOOSE_MARK = re.compile(rf"[ \t]*#[ \t]*SLURM[-_]FT[ \t]*:?[ \t]*(?=[-{DASHES}])", re.IGNORECASE)
TYPED_DASH = re.compile(rf"(?<!\S)-?[{DASHES}]+-?(?=\w)")
CURLY = re.compile("[\u201c-\u201f]")
UNBEARABLE = re.compile(r"^#(?=SLURM_FT\b)", re.MULTILINE)
TASKS = frozenset({"ntasks", "ntasks-per-node", "ntasks-per-gpu", "ntasks-per-socket", "ntasks-per-core",
                   "ntasks-per-tres"})  # fmt: skip
"""Options that say how many tasks there are. Where a script has one of them, it has decided."""


@dataclass(frozen=True)
class Script:
    """A script's lines: sbatch's options by their long names, and the words for `slurm-ft run`. Of a heterogeneous job
    these are the options of the first component."""

    path: Path
    options: Mapping[str, str]
    words: tuple[str, ...]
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
    encoding, _ = paths.encoding(content)
    text = content.decode(encoding, errors="replace")
    if not content:
        raise UsageError(f"{path} is empty", "write the script, or the command that the ranks are to run")
    if ("\0" in text and not text.startswith("#!")) or not _is_job_script(text.replace("\r", "\n")):
        return None
    _check_saved(content, path)
    return parse(text, path)


def is_for_a_shell(text: str) -> bool:
    first, _, _ = text.lstrip().partition("\n")
    return not first.startswith("#!") or any(PurePath(word).name in launch_line.SHELLS for word in first[2:].split())


def _is_job_script(text: str) -> bool:
    shell = is_for_a_shell(text)
    lines = text.split("\n") if shell else sbatch_lines.head(text)
    if any(line.startswith(sbatch_lines.MARK) or _own_mark(line) is not None for line in lines):
        return True
    return shell and launch_line.calls_run(text)


def _check_saved(content: bytes, path: Path) -> None:
    """Raises UsageError for a file that sbatch refuses, whatever it says."""
    _, words = paths.encoding(content)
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
    for number, line in enumerate(sbatch_lines.head(text), 1):
        try:
            own = _own_words(line)
            if own is not None:
                words += own
            elif line.startswith(sbatch_lines.MARK):
                found = sbatch_lines.words(line[len(sbatch_lines.MARK) :])
                components += sbatch_lines.begins_component(found)
                said += found if components == 1 else []
                _check_dashes(found)
        except ValueError as error:
            hint = "quotes come in pairs" if "quot" in str(error) else "see docs/sbatch-scripts.md"
            raise UsageError(f"{path}, line {number}: {error}", hint) from None
    return Script(path, sbatch_lines.options(said), tuple(words), text, components)


def _own_mark(line: str) -> re.Match[str] | None:
    return OWN_MARK.match(line) or LOOSE_MARK.match(line)


def _own_words(line: str) -> list[str] | None:
    """What a `# SLURM_FT` line says, or None for another line. Raises ValueError for one that says nothing readable."""
    line = re.sub("[\u00a0\u2007\u202f]", " ", line).rstrip()
    mark = _own_mark(line)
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


def always(warning: int) -> tuple[str, ...]:
    """What a job of slurm-ft needs, one that is to be warned so many seconds before its time limit."""
    return ("--ntasks-per-node=1", "--no-kill", "--requeue", "--open-mode=append", f"--signal=B:USR2@{warning}")


def missing(script: Script, warning: int) -> list[str]:
    """What a job needs and the script says nothing about. It gets that."""
    says_tasks = TASKS & script.options.keys() or not script.options.get("nodes", "1").isdigit()
    decided = set(script.options) | ({"ntasks-per-node"} if says_tasks else set())
    decided |= {"signal"} if launch_line.shell_goes_on(script.text) else set()
    return [option for option in always(warning) if option[2:].partition("=")[0] not in decided]


def options_with(script: Script, more: Sequence[str]) -> dict[str, str]:
    """The options of the script's job, where `more` stand on the command line."""
    return {**script.options, **sbatch_lines.options(word for option in more for word in option.split())}


def warned_late(script: Script, more: Sequence[str], warning: int) -> str:
    """Why the script's own --signal, or one among `more` options, comes too late for a run that is to be warned so many
    seconds before its time limit; or ''."""
    own = options_with(script, more).get("signal", "")
    asked = job_signals.parse_signal(own)
    if asked is None or asked.seconds >= warning:
        return ""
    when = f"{asked.seconds} s before the time limit"
    return (
        f"--signal={own} warns the run {when}; to save and to stop it needs {warning} s, and has them by its own clock"
    )


def limit(script: Script, more: Sequence[str], warning: int) -> tuple[str | None, int]:
    """The time limit that the script or one of `more` options sets, and how many seconds before it the run is warned:
    `warning` where they do not say."""
    own = options_with(script, more)
    asked = job_signals.parse_signal(own.get("signal", ""))
    return own.get("time"), warning if asked is None else asked.seconds


@dataclass(frozen=True)
class Submission:
    """One sbatch call: options that win over the script's, arguments of the script, words for `slurm-ft run`.
    `chain` is the number of the job in its chain, 0 when it is in none. `warning`: without a --signal of the
    job's the run is warned by its own clock, so many seconds before the time limit."""

    script: Script
    options: tuple[str, ...]
    arguments: tuple[str, ...]
    words: tuple[str, ...]
    chain: int = 0
    warning: int = 0

    def argv(self, *extra: str, path: Path | None = None) -> list[str]:
        return ["sbatch", "--parsable", *extra, *self.options, str(path or self.script.path), *self.arguments]

    @property
    def variables(self) -> dict[str, str]:
        chain = {env.CHAIN: str(self.chain)} if self.chain else {}
        by_clock = f"{job_signals.NO_SIGNAL}@{self.warning}" if self.warning else ""
        signal = {env.SIGNAL: options_with(self.script, self.options).get("signal", by_clock)}
        return {env.LINES: shlex.join(self.script.words), env.OPTIONS: shlex.join(self.words), **signal, **chain}


def link(request: Submission, number: int, run_dir: str, options: tuple[str, ...]) -> Submission:
    """The same call as a link of a chain. The first link makes the run folder, with its own id in the name; the
    next link goes on after a time limit, and not the same job."""
    words = ("--no-requeue", f"--run-dir={run_dir}") if number > 1 else ("--no-requeue",)
    return replace(request, words=request.words + words, options=request.options + options, chain=number)


def submit(request: Submission) -> SubmittedJob:
    """Submit the script; gives the job's id and its cluster. Raises UsageError, TryAgain or LaunchError with Slurm's
    words."""
    # sbatch's own variables count for a script as they do without us; what we give as an option stands above them.
    dropped = {name for name in into_job(os.environ, request.options) if not name.startswith("SBATCH_")}
    environ = {name: value for name, value in os.environ.items() if name not in dropped} | request.variables
    with _bearable(request.script) as path:
        doubt = refusal(sbatch(request.argv("--test-only", path=path), environ=environ))
        done = sbatch(request.argv(path=path), environ=environ)
    if done.returncode:
        raise refused(
            refusal(done), doubt, f"see the #SBATCH lines of {request.script.path}; `sinfo` lists what there is"
        )
    if doubt and request.chain < 2:
        click.echo(f"warning: {waits_for_nodes(doubt)}", err=True)
    return job_in(done.stdout, options_with(request.script, request.options).get("job-name", ""))


@contextlib.contextmanager
def _bearable(script: Script) -> Iterator[Path]:
    """The script, or a copy for as long as sbatch reads it, without a line that sbatch refuses."""
    content = script.path.read_bytes().decode(errors="surrogateescape")
    mended = UNBEARABLE.sub("# ", content)
    if mended == content:
        yield script.path
        return
    with tempfile.NamedTemporaryFile(prefix="slurm-ft-", suffix=".sbatch") as file:
        file.write(mended.encode(errors="surrogateescape"))
        file.flush()
        yield Path(file.name)


ASK_AGAIN = (0.0, 2.0, 5.0, 10.0)
"""Seconds before each question to a Slurm that does not answer."""


def lines_of_job(surroundings: Mapping[str, str]) -> tuple[str, ...]:
    """The words of the # SLURM_FT lines of the script around us: from `submit`, else from Slurm, else none. Raises as
    `script_of_job` does."""
    return tuple(shlex.split({**told_by_script(surroundings), **surroundings}.get(env.LINES, "")))


def told_by_script(surroundings: Mapping[str, str]) -> dict[str, str]:
    """What `submit` tells a job of its script, for one that plain sbatch has submitted. Raises as `script_of_job`
    does."""
    if env.LINES in surroundings:
        return {}
    script = script_of_job(surroundings)
    if script is None:
        return {env.LINES: ""}
    return {env.LINES: shlex.join(script.words), env.SIGNAL: script.options.get("signal", "")}


def script_of_job(surroundings: Mapping[str, str]) -> Script | None:
    """The script around us, as Slurm has it; None without one.

    Raises TryAgain when Slurm does not answer: without its lines the run would be another.
    """
    job_id = surroundings.get("SLURM_JOB_ID")
    if not job_id:
        return None
    argv = ["scontrol", "write", "batch_script", job_id, "-"]
    words = ""
    for pause in ASK_AGAIN:
        time.sleep(pause)
        try:
            done = subprocess.run(argv, env=command_environment(surroundings), capture_output=True, timeout=30)
        except FileNotFoundError:
            return None
        except (OSError, subprocess.TimeoutExpired) as error:
            words = str(error)
            continue
        if done.returncode == 0:
            return parse(done.stdout.decode(errors="replace"), Path("the job's script"))
        words = " ".join(done.stderr.decode(errors="replace").split())
        if not SLURMCTLD_UNREACHABLE.search(words):
            return None  # a job without a script, as of salloc
    raise TryAgain(f"Slurm does not say what script job {job_id} has: {words}", "its # SLURM_FT lines are needed")


def remarks(script: Script) -> list[str]:
    """What its owner may not expect of this script, each with what to write."""
    found = []
    lines = script.text.split("\n")
    command = next((number for number, line in enumerate(lines) if sbatch_lines.is_command(line)), len(lines))
    late = [
        number
        for number, line in enumerate(lines[command:], command + 1)
        if re.match(rf"{sbatch_lines.MARK}\s|{OWN_MARK.pattern}", line)
    ]
    if late:
        found.append(
            f"{script.path}, line {late[0]}: sbatch stops reading at the first command, `{lines[command].strip()}` in "
            f"line {command + 1}; move the lines `{lines[late[0] - 1].split()[0]}` above it"
        )
    found += filter(None, (_no_folder(script, name) for name in ("output", "error")))
    if "wait" in script.options:
        found.append(f"{script.path} has --wait: its run is shown when it is over; leave that out to follow it")
    if script.components > 1:
        found.append(f"{script.path} asks for a heterogeneous job: the run uses its first component alone")
    return found


def check_launch(script: Script, around: frozenset[Path] = frozenset()) -> str:
    """What to warn of in how this script starts the run; '' if nothing. `around` are the scripts that call it.

    Raises UsageError for one that starts its program without us, with the line to write.
    """
    if not script.text or launch_line.starts_a_run(script.text):
        left = launch_line.unprotected(script.text)
        return f"line {left.number} starts the same program without slurm-ft: `{_shortened(left.line)}`" if left else ""
    if not is_for_a_shell(script.text):
        return (
            f"Slurm runs {script.path} itself, and nothing looks after it: write its #SBATCH lines into a shell script "
            f"that ends in `exec slurm-ft run -- python {script.path}`"
        )
    plain = max((launch for launch in script.launches if not launch.hidden), key=lambda each: each.weight, default=None)
    second = next((launch for launch in reversed(script.launches) if launch.hidden), None)
    inner = _inner(script, second.hidden, around) if second else None
    if inner is not None and launch_line.starts_a_run(inner.text):
        return ""
    sourced = second is not None and second.program[0] in launch_line.SOURCES
    if second is not None and (plain is None or (not sourced and second.weight > plain.weight)):
        if inner is not None and not second.srun:
            return check_launch(inner, around | {script.path.resolve()})
        plain = second if inner is not None else None
    if plain is None:
        where = f"; `{second.hidden}` may hold it" if second else ""
        return f"there is no `slurm-ft run` in {script.path}{where}: nothing looks after what it starts without one"
    raise UsageError(
        f"there is no `slurm-ft run` in {script.path}: nothing would look after what line {plain.number} starts, "
        f"`{_shortened(plain.line)}`",
        launch_line.advice(plain, script.options),
    )


def _inner(script: Script, name: str, around: frozenset[Path]) -> Script | None:
    """The second script that this one calls, in the same job; None for one that is not there, or calls this one."""
    path = Path(name.strip("\"'"))
    try:
        text = path.read_text(errors="replace")
    except OSError:
        return None
    return None if path.resolve() in around | {script.path.resolve()} else replace(script, path=path, text=text)


def _shortened(line: str) -> str:
    line = " ".join(line.split())
    return line if len(line) <= 60 else f"{line[:57]}..."


def _no_folder(script: Script, name: str) -> str:
    """Why Slurm would end the job at once, without a log that could say so; or ''."""
    folder = PurePath(script.options.get(name, "")).parent
    if "%" in str(folder) or (Path(script.options.get("chdir", "")) / folder).is_dir():
        return ""
    return f"the folder `{folder}` of --{name} is not there, and Slurm ends such a job at once: `mkdir -p {folder}`"
