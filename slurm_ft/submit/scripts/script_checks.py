"""Finds mistakes in a user's sbatch script, and suggests corrections.

A script that trains without `slurm-ft run` is refused, with the line to write. If it is unclear which line trains, the
script gets only a warning.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path, PurePath
from typing import NamedTuple

from slurm_ft.errors import UsageError
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.slurm import job_signals, srun_syntax
from slurm_ft.submit.scripts import epilogue, launch_hint, run_line, sbatch_lines, shell, wrappers
from slurm_ft.submit.scripts.script import DIRECTIVE, Script, is_shell_script
from slurm_ft.submit.time_limit import short_limit_warning
from slurm_ft.util import lookup


def script_warnings(script: Script, warning: int) -> list[str]:
    """Returns warnings about what does not work as the user probably expects, before the queue and in the job.

    The script has all of its job's options. The run needs `warning` seconds to save and stop.
    """
    value = script.options.get("signal", "")
    job_signal = job_signals.parse_signal(value)
    warnings = [_ignored_directives(script), epilogue.requeue_warning(script)]
    if run_line.run_commands(script.text):
        warnings.append(_unsupervised_warning(script.text))
    if job_signal is not None and job_signal.seconds < warning:
        warnings.append(
            f"--signal={value} warns the run {job_signal.seconds} s before the time limit; it needs {warning} s to "
            "save and stop, so it will use its own timer"
        )
    if job_signal is not None:
        warnings.append(short_limit_warning(script.options.get("time"), job_signal.seconds))
    return list(filter(None, warnings))


def submission_warnings(script: Script) -> list[str]:
    """Returns the warnings that are of use only before the queue."""
    warnings = [_missing_log_directory(script, name) for name in ("output", "error")]
    warnings += [_syntax_error(script), _broken_continuation(script)]
    if "wait" in script.options:
        warnings.append(
            f"{script.path} has --wait: output appears only after the job ends; remove it to follow the run"
        )
    if script.components > 1:
        warnings.append(f"{script.path} asks for a heterogeneous job: the run uses only its first component")
    return list(filter(None, warnings))


def _syntax_error(script: Script) -> str | None:
    """Returns bash's message about a syntax error, if there is one. Bash would run the commands before it.

    Bash has the last word, because tree-sitter rejects some valid scripts.
    """
    is_bash = re.match(r"#!\S*[/ ](env )?(ba)?sh\b", script.text) is not None
    if not is_bash or shell.is_valid(script.text):
        return None
    argv = ["bash", "-n", "-O", "extglob", "--", str(script.path)]
    try:
        result = subprocess.run(argv, capture_output=True, text=True, errors="replace", timeout=10, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return None
    return result.stderr.partition("\n")[0] if result.returncode else None


def _broken_continuation(script: Script) -> str | None:
    for command in run_line.run_commands(script.text):
        if re.search(r"\s\\[ \t]+$", command.source):
            place = f"{script.path}, line {command.line}"
            return f"{place}: a space after `\\` ends the `slurm-ft run` command early; remove it"
    return None


def _ignored_directives(script: Script) -> str | None:
    """Returns a warning if a line for sbatch or slurm-ft follows the script's first command."""
    lines = script.text.split("\n")
    first_command = len(sbatch_lines.header_lines(script.text))
    directive = re.compile(rf"{sbatch_lines.PREFIX}\s|{DIRECTIVE.pattern}")
    late = [index for index in range(first_command, len(lines)) if directive.match(lines[index])]
    if not late:
        return None
    return (
        f"{script.path}, line {late[0] + 1}: sbatch stops reading at the first command, "
        f"`{lines[first_command].strip()}` in line {first_command + 1}; "
        f"move the lines `{lines[late[0]].split()[0]}` above it"
    )


def check_launch(script: Script, callers: frozenset[Path] = frozenset()) -> str | None:
    """Returns a warning about how the script starts training, if it needs one. `callers` are the scripts that call it.

    Raises UsageError, with the edited line as the hint, if it starts training without `slurm-ft run`.
    """
    if not script.text or run_line.mentions_slurm_ft(script.text):
        return None
    if not is_shell_script(script.text):
        return (
            f"Slurm runs {script.path} directly, without fault tolerance: move its #SBATCH lines into a shell script "
            f"that ends in `exec slurm-ft run -- python {script.path}`"
        )
    callers |= {script.path.resolve()}
    calls = list(_called_scripts(script, callers))
    if any(call.script and run_line.run_commands(call.script.text) for call in calls):
        return None
    found = launch_hint.candidates(script.text) if shell.is_valid(script.text) else []
    chosen = launch_hint.choose(found)
    unread = [call for call in calls if call.script is None and call.command.argv[0] not in wrappers.SOURCES]
    has_weak_evidence = all(item.evidence is launch_hint.TrainingEvidence.PYTHON for item in chosen)
    if has_weak_evidence:
        inner = _called_script_that_trains(calls, has_own_candidate=bool(chosen))
        if inner is not None:
            return check_launch(inner, callers)
        if unread:
            chosen = []
    missing = f"there is no `slurm-ft run` in {script.path}"
    unread_spans = {call.command.span for call in unread}
    is_unclear = not chosen or any(item.command.span in unread_spans for item in chosen)
    if is_unclear:
        where = f"; `{unread[-1].path}` may contain it" if unread else ""
        return f"{missing}{where}: without it, the job has no fault tolerance (see `slurm-ft docs jobs`)"
    first = chosen[0].command
    raise UsageError(
        f"{missing}: line {first.line} would run without fault tolerance: `{_shorten(first.source)}`",
        launch_hint.hint(chosen, script.text, script.options, may_exec=len(callers) == 1),
    )


def _called_script_that_trains(calls: list[_Call], has_own_candidate: bool) -> Script | None:
    """Returns the last called script that is more likely to train than the caller's own Python commands."""
    for call in reversed(calls):
        if call.script is None:
            continue
        trains = launch_hint.choose(launch_hint.candidates(call.script.text))
        if any(item.starter for item in trains):
            return call.script
        may_train = bool(trains) or call.command.last
        if may_train and not has_own_candidate:
            return call.script
    return None


def _unsupervised_warning(text: str) -> str | None:
    """Returns a warning if an srun or a launcher that may train remains beside the script's `slurm-ft run`."""
    for item in launch_hint.candidates(text):
        if item.evidence > launch_hint.TrainingEvidence.PYTHON and not item.auxiliary:
            return f"line {item.command.line} runs without fault tolerance: `{_shorten(item.command.source)}`"
    return None


class _Call(NamedTuple):
    command: shell.Command
    path: str
    script: Script | None  # None if it is unreadable or the call is recursive


def _called_scripts(script: Script, callers: frozenset[Path]) -> Iterator[_Call]:
    for command in shell.commands(script.text):
        argv = command.argv
        if detect_launcher(argv) == "srun":
            _, argv = srun_syntax.split(argv[1:], unexpanded=True)
        path = wrappers.called_script(argv) if argv else None
        if not path:
            continue
        text = wrappers.read_script(path)
        if text is None or Path(path).resolve() in callers:
            yield _Call(command, path, None)
        else:
            yield _Call(command, path, replace(script, path=Path(path), text=text))


def _shorten(line: str) -> str:
    line = " ".join(line.replace("\\\n", "").split())
    return line if len(line) <= 60 else f"{line[:57]}..."


def _missing_log_directory(script: Script, name: str) -> str | None:
    """Returns a warning if the directory of --output or --error is missing, which fails the job without a log."""
    folder = PurePath(script.options.get(name, "")).parent
    has_placeholder = "%" in str(folder)
    if has_placeholder or lookup.is_dir(Path(script.options.get("chdir", ""), folder)):
        return None
    return f"the --{name} directory `{folder}` does not exist, so the job would fail: run `mkdir -p {folder}`"
