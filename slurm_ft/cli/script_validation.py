"""Makes the checks of a script's `slurm-ft run` at submission, so that a mistake costs no wait in the queue.

A check applies only to what the script's text makes certain. The `slurm-ft run` in the job checks the rest.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from slurm_ft.cli import run, validation
from slurm_ft.cli.common import current_settings
from slurm_ft.cli.script_options import (
    UNKNOWN_OPTIONS,
    certain_nodes,
    commands_before,
    program_of_line,
    surroundings_of,
)
from slurm_ft.controller.earlier_jobs import check_same_training
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import srun_syntax
from slurm_ft.submit.program_checks import check_before_queue, script_of
from slurm_ft.submit.scripts import prologue, run_line, shell
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.shared_spec import adapted_to_jobs
from slurm_ft.submit.starting_point import warn_if_name_reused
from slurm_ft.submit.titan_check import check_titan, check_titan_versions


def check_first_run(script: Script, given: dict[str, Any], may_refuse: bool) -> list[str]:
    """Checks the options and the program of the script's first run. Returns warnings, or raises UsageError."""
    line = run_line.first_run_line(script.text)
    if line is None:
        return []
    surroundings = surroundings_of(script, line)
    program = program_of_line(line)
    command = program
    srun: dict[str, str] = {}
    if detect_launcher(program) == "srun":
        srun, program = srun_syntax.split(program[1:], unexpanded=True)
        command = ("srun", *program) if program else ()
    nodes = None if run_line.has_alternatives(script.text) else certain_nodes(script)
    validation.check_run_line(run.run_command, given, command, nodes, surroundings)
    if _may_see_other_files(given, srun, surroundings):
        return []

    has_unknown_options = UNKNOWN_OPTIONS in given or "SLURM_FT_" in surroundings.mentioned
    may_have_other_variables = has_unknown_options or "export" in srun
    is_known_titan = program[:1] == ("titan",) and not may_have_other_variables
    if is_known_titan and _has_these_packages(script, line.command, given.get("environment", ())):
        check_titan_versions(ReplicaSpec(program), script.options, is_dry_run=not may_refuse)

    # A variable may have been assigned in a branch that the job does not take.
    program_file = script_of(program) or ""
    is_literal = program_file in (word.strip("\"'") for word in line.program)
    is_certain = is_literal and not has_unknown_options
    return check_before_queue(program, surroundings, may_refuse and is_certain)


def _may_see_other_files(
    given: Mapping[str, Any], srun: Mapping[str, str], surroundings: prologue.ScriptSurroundings
) -> bool:
    """Returns whether the program may run in a container, or in a directory that srun chooses."""
    if "chdir" in srun or any("container" in name for name in srun):
        return True
    if "image" in given or "SLURM_FT_IMAGE" in surroundings.mentioned:
        return True
    return bool(current_settings().defaults().get("image"))


def _has_these_packages(script: Script, command: shell.Command, variables: Sequence[str] | None) -> bool:
    """Returns whether a `run` command certainly has this process's packages. `variables` are its `--env`."""
    found = shutil.which(command.argv[0])
    is_this_installation = found is not None and os.path.realpath(found) == os.path.realpath(sys.argv[0])
    if not is_this_installation or command.conditional or variables is None:
        return False
    text = " ".join((command.preceding_text, command.before, *variables))
    return prologue.keeps_packages(script.options, commands_before(script, command), text)


def check_titan_command(
    script: Script,
    program: Sequence[str],
    script_args: Sequence[str],
    ranks: int,
    given: Mapping[str, Any],
    run_dir: str | None,
    jobs: int,
) -> None:
    """Checks a script's `titan` command, unless the shell computes a part of it. Raises UsageError."""
    argv: list[str] = []
    for arg in program:
        argv += script_args if arg == "$@" else [arg]
    nodes = given.get("nodes_per_replica", 1)
    if not nodes or "image" in given:
        return
    if all(shlex.quote(arg) == arg for arg in argv):
        may_vary = bool(given.get("varying_batch")) or UNKNOWN_OPTIONS in given
        policy = Policy(jobs=jobs, varying_batch=may_vary)
        spec = adapted_to_jobs(RunSpec("script", ReplicaSpec(tuple(argv), nodes, ranks), policy=policy))
        check_titan(spec.replica, given.get("replicas") or jobs, script.text, script.options, run_dir)


def check_resume(script: Script, run_dir: str, program: tuple[str, ...], force: bool) -> None:
    """Raises RunFolderError if `run_dir` holds another training. For a new folder, names an earlier run instead."""
    if run_dir.endswith("-%j"):
        folder = Path(run_dir)
        warn_if_name_reused(folder.parent, folder.name.removesuffix("-%j"))
        return
    runs = re.findall(r"^[^#\n]*slurm-ft\s+run\b", script.text, re.MULTILINE)
    if len(runs) == 1 and program and _is_literal(program):
        check_same_training(RunPaths(run_dir), RunSpec("script", ReplicaSpec(program), force_resume=force))


def _is_literal(program: tuple[str, ...]) -> bool:
    """Returns whether the shell's expansions cannot change which training this command runs."""
    name = program_of(program)
    identity = name if name.endswith(".py") else " ".join(program)
    return "-c" not in program and not re.search(r"[$`*\"']", identity)
