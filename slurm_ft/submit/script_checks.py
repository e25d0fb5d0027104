"""Finds mistakes in a user's sbatch script before submission, and suggests corrections."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path, PurePath

from slurm_ft.errors import UsageError
from slurm_ft.slurm import job_signals
from slurm_ft.submit import launch_line, sbatch_lines
from slurm_ft.submit.script import DIRECTIVE, Script, is_shell_script, options_with


def late_signal_warning(script: Script, overrides: Sequence[str], warning: int) -> str:
    """Returns a message if the job's --signal arrives less than `warning` seconds before the time limit; else ''."""
    value = options_with(script, overrides).get("signal", "")
    job_signal = job_signals.parse_signal(value)
    if job_signal is None or job_signal.seconds >= warning:
        return ""
    when = f"{job_signal.seconds} s before the time limit"
    return f"--signal={value} warns the run {when}; it needs {warning} s to save and stop, so it will use its own timer"


def limit_and_warning(script: Script, overrides: Sequence[str], warning: int) -> tuple[str | None, int]:
    """Returns the job's --time, and how many seconds before it --signal arrives (`warning` without --signal)."""
    options = options_with(script, overrides)
    job_signal = job_signals.parse_signal(options.get("signal", ""))
    return options.get("time"), warning if job_signal is None else job_signal.seconds


def script_warnings(script: Script) -> list[str]:
    """Returns warnings about directives that do not work as the user probably expects."""
    warnings = []
    lines = script.text.split("\n")
    command = next((number for number, line in enumerate(lines) if sbatch_lines.is_command(line)), len(lines))
    late = [
        number
        for number, line in enumerate(lines[command:], command + 1)
        if re.match(rf"{sbatch_lines.PREFIX}\s|{DIRECTIVE.pattern}", line)
    ]
    if late:
        warnings.append(
            f"{script.path}, line {late[0]}: sbatch stops reading at the first command, `{lines[command].strip()}` in "
            f"line {command + 1}; move the lines `{lines[late[0] - 1].split()[0]}` above it"
        )
    warnings += filter(None, (_missing_log_directory(script, name) for name in ("output", "error")))
    if "wait" in script.options:
        warnings.append(
            f"{script.path} has --wait: output appears only after the job ends; remove it to follow the run"
        )
    if script.components > 1:
        warnings.append(f"{script.path} asks for a heterogeneous job: the run uses only its first component")
    return warnings


def check_launch(script: Script, callers: frozenset[Path] = frozenset()) -> str:
    """Returns a warning about how the script starts training, or ''. `callers` are the scripts that call it.

    Raises UsageError, with a replacement line as the hint, if it starts training without `slurm-ft run`.
    """
    if not script.text or launch_line.starts_a_run(script.text):
        unprotected = launch_line.unprotected(script.text)
        return (
            f"line {unprotected.number} starts the same program without slurm-ft: `{_shorten(unprotected.line)}`"
            if unprotected
            else ""
        )
    if not is_shell_script(script.text):
        return (
            f"Slurm runs {script.path} directly, without fault tolerance: move its #SBATCH lines into a shell script "
            f"that ends in `exec slurm-ft run -- python {script.path}`"
        )
    direct = max(
        (launch for launch in script.launches if not launch.hidden), key=lambda launch: launch.weight, default=None
    )
    indirect = next((launch for launch in reversed(script.launches) if launch.hidden), None)
    inner = _read_called_script(script, indirect.hidden, callers) if indirect else None
    if inner is not None and launch_line.starts_a_run(inner.text):
        return ""
    sourced = indirect is not None and indirect.program[0] in launch_line.SOURCES
    if indirect is not None and (direct is None or (not sourced and indirect.weight > direct.weight)):
        if inner is not None and not indirect.srun:
            return check_launch(inner, callers | {script.path.resolve()})
        direct = indirect if inner is not None else None
    if direct is None:
        where = f"; `{indirect.hidden}` may contain it" if indirect else ""
        return f"there is no `slurm-ft run` in {script.path}{where}: without it, the job has no fault tolerance"
    raise UsageError(
        f"there is no `slurm-ft run` in {script.path}: line {direct.number} would run without fault tolerance: "
        f"`{_shorten(direct.line)}`",
        launch_line.advice(direct, script.options),
    )


def _read_called_script(script: Script, name: str, callers: frozenset[Path]) -> Script | None:
    """Reads the script `name` that `script` calls. Returns None if it is unreadable or the call is recursive."""
    path = Path(name.strip("\"'"))
    try:
        text = path.read_text(errors="replace")
    except OSError:
        return None
    return None if path.resolve() in callers | {script.path.resolve()} else replace(script, path=path, text=text)


def _shorten(line: str) -> str:
    line = " ".join(line.split())
    return line if len(line) <= 60 else f"{line[:57]}..."


def _missing_log_directory(script: Script, name: str) -> str:
    """Returns a warning if the directory of --output or --error is missing, which fails the job without a log."""
    folder = PurePath(script.options.get(name, "")).parent
    if "%" in str(folder) or (Path(script.options.get("chdir", "")) / folder).is_dir():
        return ""
    return f"the --{name} directory `{folder}` does not exist, so the job would fail: run `mkdir -p {folder}`"
