"""Finds what a batch script still has to do when its run stops, such as copying results from a node's disk.

A requeue kills the script. It cannot wait until the script has ended, because the job ends with it.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from pathlib import PurePath

from slurm_ft.slurm.job_signals import parse_signal
from slurm_ft.slurm.sbatch_syntax import names
from slurm_ft.submit.scripts import run_line, shell
from slurm_ft.submit.scripts.prologue import INERT, QUERIES
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.scripts.shell import Command

FORWARDING = INERT | names("kill pkill scancel touch slurm-ft wait return exit")
"""The commands of a trap that only passes its signal on."""
LOGGING = names("logger systemd-cat ts")
TESTING = names("test [ [[ false grep pgrep ps jobs squeue type which shift break continue")
FILTERING = QUERIES | names("head tail cut tr wc")
"""The further commands whose output a message or a test may use."""
COPYING = names("cp mv rsync scp tar rclone sgather")
FILE_INPUT = re.compile(r"(?<!<)<(?![<(])")


def handles_time_limit(script: Script) -> bool:
    """Returns whether the script has its own code for the time limit, and has not asked for a requeue."""
    return "requeue" not in script.options and _time_limit_trap(script) is not None


def requeue_warning(script: Script) -> str | None:
    """Returns a warning if a requeue would interrupt the script's work."""
    if "--no-requeue" in script.text:
        return None
    command = _time_limit_trap(script) or _final_copy(script)
    if command is None:
        return None
    return (
        f"{script.path}, line {command.line}: a requeue would kill the script before this `{command.argv[0]}` has "
        "finished; write checkpoints to a shared file system, or pass --no-requeue to `slurm-ft run`"
    )


def _time_limit_trap(script: Script) -> Command | None:
    """Returns the script's trap for its --signal, if that does more than forward it and log."""
    job_signal = parse_signal(script.options.get("signal", ""))
    if job_signal is None or not job_signal.batch:
        return None
    if not run_line.shell_outlives_run(script.text):
        return None
    name = signal.Signals(job_signal.number).name
    spellings = {name, name.removeprefix("SIG"), str(int(job_signal.number))}
    for command in shell.commands(script.text):
        is_trapped = not spellings.isdisjoint(word.upper() for word in command.argv[2:])
        if is_trapped and not _only_forwards(command, script):
            return command
    return None


def _final_copy(script: Script) -> Command | None:
    """Returns a trap that copies files, or a command that does so after the run whatever its exit code."""
    if not run_line.shell_outlives_run(script.text):
        return None
    run = run_line.run_commands(script.text)[-1]
    for command in shell.commands(script.text):
        if any(_program(each) in COPYING for each in _commands_in_trap(command, script)):
            return command
        if command.span <= run.span:
            continue
        if _program(command) == "exit" and command.after_operator:
            return None
        always_runs = not command.conditional and not command.after_operator
        if always_runs and _program(command) in COPYING:
            return command
    return None


def _only_forwards(trap: Command, script: Script) -> bool:
    """Returns whether a trap does nothing that a requeue must not interrupt.

    It may forward the signal, log and test. An unknown command counts as work.
    """
    statements = list(_commands_in_trap(trap, script))
    if all(_program(command) in FORWARDING for command in statements):  # any program may supply the PID
        return True
    if not all(map(_is_harmless, statements)):
        return False
    # What is logged or tested may be the real work, as in `logger "$(sbatch job)"`.
    commands = _commands_in_trap(trap, script, with_substitutions=True)
    return all(_is_harmless(command) or _is_query(command) for command in commands)


def _is_harmless(command: Command) -> bool:
    program = _program(command)
    if program in ("cat", "tee"):  # either can copy a file
        names_input = program == "cat" and len(command.argv) > 1
        return not names_input and not FILE_INPUT.search(command.source)
    return program in FORWARDING | LOGGING | TESTING or command.argv[:2] == ("command", "-v")


def _is_query(command: Command) -> bool:
    may_change_job = _program(command) == "scontrol" and "show" not in command.argv
    return _program(command) in FILTERING and not may_change_job


def _commands_in_trap(trap: Command, script: Script, with_substitutions: bool = False) -> Iterator[Command]:
    """Yields what a `trap` command runs, directly or through functions, and nothing for other commands."""
    match [word for word in trap.argv if word != "--"]:
        case ["trap", action, _, *_] if action != "-":
            pending = [action]
        case _:
            return
    functions = shell.functions(script.text)
    called = set()
    while pending:
        text = pending.pop()
        parts = [text, *shell.substitutions(text)] if with_substitutions else [text]
        for command in (each for part in parts for each in shell.commands(part)):
            name = command.argv[0]
            if name not in functions or "command" in command.prefixes:
                yield command
            elif name not in called:
                called.add(name)
                pending.append(functions[name])


def _program(command: Command) -> str:
    return PurePath(command.argv[0]).name
