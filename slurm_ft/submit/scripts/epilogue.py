"""Finds what a batch script still has to do when its run stops, such as copying results from a node's disk.

A requeue kills the script. It cannot wait until the script has ended, because the job ends with it.
"""

from __future__ import annotations

import signal
from pathlib import PurePath

from slurm_ft.slurm.job_signals import parse_signal
from slurm_ft.slurm.sbatch_syntax import names
from slurm_ft.submit.scripts import run_line, shell
from slurm_ft.submit.scripts.prologue import INERT
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.scripts.shell import Command

FORWARDING = INERT | names("kill pkill scancel touch slurm-ft wait return exit")
"""The commands of a trap that only passes its signal on."""
COPYING = names("cp mv rsync scp tar rclone sgather")


def handles_time_limit(script: Script) -> bool:
    """Returns whether the script has its own code for the time limit, and has not asked for a requeue."""
    return "requeue" not in script.options and _time_limit_trap(script) is not None


def requeue_warning(script: Script) -> str:
    """Returns a warning if a requeue would interrupt the script's work; else ''."""
    if "--no-requeue" in script.text:
        return ""
    command = _time_limit_trap(script) or _final_copy(script)
    if command is None:
        return ""
    return (
        f"{script.path}, line {command.line}: a requeue would kill the script before this `{command.argv[0]}` has "
        "finished; write checkpoints to a shared file system, or pass --no-requeue to `slurm-ft run`"
    )


def _time_limit_trap(script: Script) -> Command | None:
    """Returns the script's trap for its --signal, if that does more than forward it."""
    job_signal = parse_signal(script.options.get("signal", ""))
    if job_signal is None or not job_signal.batch or not run_line.shell_outlives_run(script.text):
        return None
    name = signal.Signals(job_signal.number).name
    spellings = {name, name.removeprefix("SIG"), str(int(job_signal.number))}
    for command in shell.commands(script.text):
        is_trapped = not spellings.isdisjoint(word.upper() for word in command.argv[2:])
        if is_trapped and not _programs_in_trap(command, script) <= FORWARDING:
            return command
    return None


def _final_copy(script: Script) -> Command | None:
    """Returns a trap that copies files, or a command that does so after the run whatever its exit code."""
    if not run_line.shell_outlives_run(script.text):
        return None
    run = run_line.run_commands(script.text)[-1]
    for command in shell.commands(script.text):
        if _programs_in_trap(command, script) & COPYING:
            return command
        if command.span <= run.span:
            continue
        if _program(command) == "exit" and command.after_operator:
            return None
        if _program(command) in COPYING and not command.conditional and not command.after_operator:
            return command
    return None


def _programs_in_trap(command: Command, script: Script) -> set[str]:
    """Returns the programs that a `trap` command calls, directly or in a function, and nothing for other commands."""
    match [word for word in command.argv if word != "--"]:
        case ["trap", action, _, *_] if action != "-":
            functions = shell.functions(script.text)
            bodies = (functions.get(name, name) for name in map(_program, shell.commands(action)))
            return {_program(each) for body in bodies for each in shell.commands(body)}
    return set()


def _program(command: Command) -> str:
    return PurePath(command.argv[0]).name
