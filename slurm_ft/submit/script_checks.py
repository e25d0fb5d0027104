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
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path, PurePath

from slurm_ft.errors import UsageError
from slurm_ft.slurm import job_signals
from slurm_ft.submit import launch_line, sbatch_lines
from slurm_ft.submit.script import DIRECTIVE, Script, is_shell_script, options_with


def late_signal_warning(script: Script, more: Sequence[str], warning: int) -> str:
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


def limit_and_warning(script: Script, more: Sequence[str], warning: int) -> tuple[str | None, int]:
    """The time limit that the script or one of `more` options sets, and how many seconds before it the run is warned:
    `warning` where they do not say."""
    own = options_with(script, more)
    asked = job_signals.parse_signal(own.get("signal", ""))
    return own.get("time"), warning if asked is None else asked.seconds


def script_warnings(script: Script) -> list[str]:
    """What its owner may not expect of this script, each with what to write."""
    found = []
    lines = script.text.split("\n")
    command = next((number for number, line in enumerate(lines) if sbatch_lines.is_command(line)), len(lines))
    late = [
        number
        for number, line in enumerate(lines[command:], command + 1)
        if re.match(rf"{sbatch_lines.PREFIX}\s|{DIRECTIVE.pattern}", line)
    ]
    if late:
        found.append(
            f"{script.path}, line {late[0]}: sbatch stops reading at the first command, `{lines[command].strip()}` in "
            f"line {command + 1}; move the lines `{lines[late[0] - 1].split()[0]}` above it"
        )
    found += filter(None, (_missing_log_directory(script, name) for name in ("output", "error")))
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
        return f"line {left.number} starts the same program without slurm-ft: `{_shorten(left.line)}`" if left else ""
    if not is_shell_script(script.text):
        return (
            f"Slurm runs {script.path} itself, and nothing looks after it: write its #SBATCH lines into a shell script "
            f"that ends in `exec slurm-ft run -- python {script.path}`"
        )
    plain = max((launch for launch in script.launches if not launch.hidden), key=lambda each: each.weight, default=None)
    second = next((launch for launch in reversed(script.launches) if launch.hidden), None)
    inner = _read_called_script(script, second.hidden, around) if second else None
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
        f"`{_shorten(plain.line)}`",
        launch_line.advice(plain, script.options),
    )


def _read_called_script(script: Script, name: str, around: frozenset[Path]) -> Script | None:
    """The second script that this one calls, in the same job; None for one that is not there, or calls this one."""
    path = Path(name.strip("\"'"))
    try:
        text = path.read_text(errors="replace")
    except OSError:
        return None
    return None if path.resolve() in around | {script.path.resolve()} else replace(script, path=path, text=text)


def _shorten(line: str) -> str:
    line = " ".join(line.split())
    return line if len(line) <= 60 else f"{line[:57]}..."


def _missing_log_directory(script: Script, name: str) -> str:
    """Why Slurm would end the job at once, without a log that could say so; or ''."""
    folder = PurePath(script.options.get(name, "")).parent
    if "%" in str(folder) or (Path(script.options.get("chdir", "")) / folder).is_dir():
        return ""
    return f"the folder `{folder}` of --{name} is not there, and Slurm ends such a job at once: `mkdir -p {folder}`"
