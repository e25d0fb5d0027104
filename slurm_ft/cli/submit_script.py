"""Builds the sbatch call for `slurm-ft submit SCRIPT`, without contacting Slurm."""

from __future__ import annotations

import itertools
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from slurm_ft.agent.launchers import check_launcher
from slurm_ft.cli import run, validation
from slurm_ft.cli.common import current_settings, is_explicit, warn
from slurm_ft.cli.spec_options import folder_name
from slurm_ft.cli.timeout_option import given_timeouts
from slurm_ft.controller.earlier_jobs import check_same_training
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.timeout_settings import SETTINGS
from slurm_ft.errors import UsageError
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.run_folder import naming
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings.defaults import with_named_timeouts, with_settings
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.job_signals import NO_SIGNAL
from slurm_ft.slurm.requeue_settings import refuse_expedite
from slurm_ft.submit import arrays, queue_folder, srun_options
from slurm_ft.submit.job_settings import SBATCH_OPTIONS, job_settings, parse_arguments, sbatch_value
from slurm_ft.submit.layout import ScriptSize, nodes_for_script
from slurm_ft.submit.program_checks import check_before_queue, check_dashes, script_of
from slurm_ft.submit.script_submission import ScriptSubmission, missing_options
from slurm_ft.submit.scripts import prologue, run_line, sbatch_lines, shell
from slurm_ft.submit.scripts import script as scripts
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.scripts.script_checks import check_launch, script_warnings, submission_warnings
from slurm_ft.submit.scripts.wrappers import find_launcher, requested_nodes
from slurm_ft.submit.starting_point import warn_if_name_reused
from slurm_ft.submit.time_limit import warning_seconds
from slurm_ft.submit.titan_check import check_titan, check_titan_versions

IGNORED_SETTINGS = ("setup", "sbatch_args")
"""A script has its own."""
SIZE_OPTIONS = {"replicas", "nodes_per_replica", "spares"}


def typed_sbatch_options(options: dict[str, Any]) -> dict[str, str]:
    """Returns the sbatch options that the command line sets by name.

    Local runs ignore --time and --mem, so their click types do not convert them.
    """
    values = {**options, "time": options["time_limit"]}
    return {
        option: sbatch_value(option, values[name], f"--{option}")
        for name, option in SBATCH_OPTIONS.items()
        if values[name] is not None
    }


def build_submission(script: Script, options: dict[str, Any]) -> tuple[ScriptSubmission, str, int | None]:
    """Returns the sbatch call for a script. If they are known, also its run folder and its node count.

    Raises UsageError if the script is certain to fail at its `slurm-ft run`.
    """
    context = click.get_current_context()
    script = replace(script, options={**script.options, **sbatch_lines.options_from_environ(os.environ)})
    if options["setup"]:
        raise UsageError("--setup cannot be used with your own sbatch script", f"put the line into {script.path}")
    typed = {item.name for item in context.command.params if item.name and is_explicit(item.name)}
    argv = [
        arg for item in run.run_command.params if item.name in typed for arg in _to_argv(item, options[item.name or ""])
    ]
    lines = run.parse_options(script.run_args, f"{script.path}, # SLURM_FT lines")
    own, program = _parse_run_line(script)
    if run_line.has_alternatives(script.text) and "nodes" in script.options:
        own = {name: None if name in SIZE_OPTIONS else value for name, value in own.items()}
    effective = lines | own | {name: options[name] for name in typed}
    nodes = _nodes(script, effective, bool(typed & SIZE_OPTIONS), (lines | own).get("spares") or 0)
    if detect_launcher(program) == "srun":
        srun, program = srun_syntax.split(program[1:], unexpanded=True)
        srun_options.check(srun, program)
        effective.setdefault("ranks_per_node", None)  # srun's task count, which is known only in the job
    typed_options = typed_sbatch_options(options)
    own_options = {**script.options, **typed_options, **parse_arguments(options["sbatch_args"])}
    site = job_settings(current_settings().without(IGNORED_SETTINGS), own_options, os.environ)
    requested: dict[str, str | int] = {name: value for name, value in (site.named | typed_options).items() if value}
    requested |= {} if "job-name" in script.options else {"job-name": script.path.name}  # sbatch's default
    if nodes and ("nodes" not in script.options or typed & SIZE_OPTIONS):
        requested |= {"nodes": nodes, **_scaled_totals(script, nodes)}
    uneven = sbatch_lines.uneven_gpus({**script.options, **{name: str(value) for name, value in requested.items()}})
    if uneven:
        raise UsageError(
            f"{script.path}: {uneven}, but every node runs the same number of ranks", "write #SBATCH --gpus-per-node=N"
        )
    named = [f"--{name}={value}" for name, value in requested.items()]
    warning = _warning_seconds(effective)
    overrides = (*named, *options["sbatch_args"])
    arguments = (*missing_options(script, warning), *overrides)
    effective_script = replace(script, options=scripts.options_with(script, overrides))
    refuse_expedite(effective_script.options)
    launch = check_launch(effective_script)
    ranks = effective.get("ranks_per_node", sbatch_lines.gpus_per_node(effective_script.options))
    if program and ranks:
        check_launcher(ReplicaSpec(program, effective.get("nodes_per_replica") or 1, ranks))
    job_options = {"signal": f"{NO_SIGNAL}@{warning}", **scripts.options_with(script, arguments)}
    warnings = script_warnings(replace(script, options=job_options), warning) + submission_warnings(effective_script)
    warnings += _check_run_line(effective_script, effective, may_refuse=not options["dry_run"])
    if program and ranks:
        _check_titan_in_script(script, program, options["command"][1:], ranks, effective)
    name = effective.get("name") or folder_name(script.name)
    run_dir = _plain_run_dir(effective_script, effective, options, name)
    if run_dir and (effective.get("run_dir") or effective.get("runs")):
        queued = run_dir
    else:
        is_per_task = naming.differs_by_task(effective.get("run_dir") or "%j")
        queued = queue_folder.default(options["runs"], name, is_per_task)
    warn(*warnings, launch, arrays.check(job_options, run_dir or effective.get("run_dir") or queued, options["chain"]))
    only_run = len(re.findall(r"^[^#\n]*slurm-ft\s+run\b", script.text, re.MULTILINE)) == 1
    if run_dir:
        _check_resume(run_dir, program if only_run else (), bool(effective.get("force_resume")))
    if "exclusive" in script.options and "gpus_per_node" in typed and "ranks_per_node" not in effective and ranks:
        argv.append(f"--ranks-per-node={ranks}")  # an exclusive job gets all GPUs, however few it requests
    request = ScriptSubmission(script, arguments, tuple(options["command"][1:]), tuple(argv), warning=warning)
    return replace(request, queue_folder=queued), run_dir, nodes


def _warning_seconds(effective: dict[str, Any]) -> int:
    """Returns how early the script's run must be warned of the time limit, as far as its timeouts are known."""
    timeouts = given_timeouts({**effective, "timeouts": effective.get("timeouts") or ()})
    own = RunSpec("script", ReplicaSpec(()), policy=with_named_timeouts(Policy(), timeouts))
    given = [SETTINGS[name].field for name in timeouts]
    return warning_seconds(with_settings(own, current_settings(), os.environ, given).policy)


def _plain_run_dir(script: Script, effective: dict[str, Any], options: dict[str, Any], name: str) -> str:
    """Returns the folder of the script's first run if it is plain to see, or ''. The job is not bound by it."""
    if is_explicit("run_dir"):
        return os.path.abspath(str(options["run_dir"]))
    line = run_line.first_run_line(script.text)
    is_computed = any(effective.get(option, "") is None for option in ("", "run_dir", "runs", "name"))
    if line is None or is_computed or run_line.has_alternatives(script.text):
        return ""
    runs = os.path.abspath(options["runs"]) if is_explicit("runs") else effective.get("runs", options["runs"])
    folder = effective.get("run_dir") or f"{runs}/{name}-%j"
    directory = "/" if os.path.isabs(folder) else _surroundings(script, line).directory
    return "" if directory is None or folder.startswith("~") else os.path.abspath(Path(directory, folder))


def _surroundings(script: Script, line: run_line.RunLine) -> prologue.ScriptSurroundings:
    return prologue.of_run(script.options, _commands_before(script, line.command), line.command)


def _commands_before(script: Script, last: shell.Command) -> Iterator[shell.Command]:
    return itertools.takewhile(lambda command: command != last, shell.commands(script.text))


def _check_run_line(script: Script, given: dict[str, Any], may_refuse: bool) -> list[str]:
    """Makes the checks of the script's first `slurm-ft run`, as far as they are possible now. Returns warnings."""
    line = run_line.first_run_line(script.text)
    if line is None:
        return []
    surroundings = _surroundings(script, line)
    program = line.command.argv[line.command.argv.index("--") + 1 :]
    srun: dict[str, str] | None = None
    if detect_launcher(program) == "srun":
        srun, program = srun_syntax.split(program[1:], unexpanded=True)
    command = program if srun is None or not program else ("srun", *program)
    nodes = None if run_line.has_alternatives(script.text) else _certain_nodes(script)
    validation.check_run_line(run.run_command, given, command, nodes, surroundings)
    is_elsewhere = any("container" in name or name == "chdir" for name in srun or ())
    has_image = "image" in given or "SLURM_FT_IMAGE" in surroundings.mentioned
    if is_elsewhere or has_image or current_settings().defaults().get("image"):
        return []
    # A variable may have been assigned in a branch that the job does not take.
    program_file = script_of(program) or ""
    is_literal = program_file in (word.strip("\"'") for word in line.program)
    has_unknown_options = "" in given or "SLURM_FT_" in surroundings.mentioned
    may_have_other_variables = has_unknown_options or "export" in (srun or ())
    is_known_titan = program[:1] == ("titan",) and not may_have_other_variables
    if is_known_titan and _has_these_packages(script, line.command, given.get("environment", ())):
        check_titan_versions(ReplicaSpec(program), script.options, is_dry_run=not may_refuse)
    return check_before_queue(program, surroundings, may_refuse and is_literal and not has_unknown_options)


def _has_these_packages(script: Script, command: shell.Command, variables: Sequence[str] | None) -> bool:
    """Whether a `run` command certainly has this process's Python and packages. `variables` are its `--env`."""
    found = shutil.which(command.argv[0])
    is_this_installation = found is not None and os.path.realpath(found) == os.path.realpath(sys.argv[0])
    if not is_this_installation or command.conditional or variables is None:
        return False
    text = " ".join((command.preceding_text, command.before, *variables))
    return prologue.keeps_packages(script.options, _commands_before(script, command), text)


def _certain_nodes(script: Script) -> int | None:
    """Returns the size of the job, unless Slurm may choose it."""
    is_implied = not script.options.keys().isdisjoint({"ntasks", "gpus", "nodelist", "nodefile"})
    nodes = script.options.get("nodes", "" if is_implied else "1")
    return (int(nodes) or None) if nodes.isdecimal() else None


def _check_resume(run_dir: str, program: tuple[str, ...], force: bool) -> None:
    """Check what is known before the script runs; its `slurm-ft run` checks the rest. Raises RunFolderError."""
    if run_dir.endswith("-%j"):
        warn_if_name_reused(Path(run_dir).parent, Path(run_dir).name.removesuffix("-%j"))
    elif program and _is_literal(program):
        check_same_training(RunPaths(run_dir), RunSpec("script", ReplicaSpec(program), force_resume=force))


def _is_literal(program: tuple[str, ...]) -> bool:
    """Whether the shell's expansions cannot change which training this command runs."""
    name = program_of(program)
    return "-c" not in program and not re.search(r"[$`*\"']", name if name.endswith(".py") else " ".join(program))


def _check_titan_in_script(
    script: Script, program: Sequence[str], passed: Sequence[str], ranks: int, effective: dict[str, Any]
) -> None:
    """Check a script's `titan` command, unless the shell computes a part of it. `passed` are the script's arguments."""
    argv = tuple(item for arg in program for item in (passed if arg == "$@" else [arg]))
    nodes = effective.get("nodes_per_replica", 1)
    if nodes and "image" not in effective and all(shlex.quote(arg) == arg for arg in argv):
        check_titan(ReplicaSpec(argv, nodes, ranks), effective.get("replicas") or 1, script.text, script.options)


def _parse_run_line(script: Script) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Returns the options and program of the script's `slurm-ft run` line. Values that the shell expands are None.

    Raises UsageError for invalid options.
    """
    for command in run_line.run_commands(script.text):
        before_program = itertools.takewhile(lambda word: word != "--", command.words)
        check_dashes(before_program, f"{script.path}, line {command.line}")
    line = run_line.first_run_line(script.text)
    if line is None:
        return {}, ()
    number = line.command.line
    argv = line.options
    program = line.program
    names = {arg: item.name for item in run.run_command.params for arg in item.opts}
    known: list[str] = []
    unknown: dict[str, Any] = {}
    for arg in argv:
        follows_option = bool(known) and known[-1] in names
        option = arg if arg.startswith("-") else known.pop() if follows_option and "$" in arg else ""
        if "$" in arg or "`" in arg:
            unknown[names.get(option.partition("=")[0]) or ""] = None
        else:
            known.append(arg)
    given = run.parse_options(shlex.split(" ".join(known)), f"{script.path}, line {number}")
    return given | unknown, tuple(arg.strip("\"'") for arg in program)


def _to_argv(item: click.Parameter, value: Any) -> list[str]:
    """Converts an option back to arguments, or to [] if the job does not need it."""
    if not isinstance(item, click.Option) or item.name in ("cluster", "dry_run"):
        return []
    if item.name in ("run_dir", "runs"):  # the script may change its directory
        value = os.path.abspath(value)
    if item.is_flag:
        return [item.opts[0]] if value else list(item.secondary_opts[:1])
    values = value if item.multiple else [value]
    return [f"{item.opts[0]}={entry}" for entry in values]


def _scaled_totals(script: Script, nodes: int) -> dict[str, str]:
    """Returns the script's --ntasks and --gpus for a job of `nodes` nodes, so that each node keeps its share."""
    before = script.options.get("nodes", "")
    totals = {}
    for name in ("ntasks", "gpus") if before.isdecimal() and int(before) not in (0, nodes) else ():
        kind, colon, total = script.options.get(name, "").rpartition(":")
        if total.isdecimal() and int(total) % int(before) == 0:
            share = int(total) // int(before)
            totals[name] = f"{kind}{colon}{share * nodes}"
            totals |= {"ntasks-per-node": str(share)} if name == "ntasks" else {}
    return totals


def _spans_job(script: Script) -> bool:
    """Returns whether the script's run takes its node count from an srun or a multi-node launcher."""
    line = run_line.first_run_line(script.text)
    if line is None:
        return False
    argv = line.command.argv[line.command.argv.index("--") + 1 :]
    launcher = find_launcher(argv, line.command.variables)
    return detect_launcher(argv) == "srun" or (bool(launcher) and requested_nodes(launcher) != 1)


def _nodes(script: Script, effective: dict[str, Any], typed: bool, script_spares: int) -> int | None:
    """Returns the number of nodes that the run needs, or None. Raises UsageError if the script requests fewer.

    `script_spares` are the spare nodes that the script's --nodes includes.
    """
    requested = script.options.get("nodes", "")
    minimum = re.match(r"\d+(?![\dkm])", requested)  # of `2-4` the job may get 2
    script_nodes = (int(minimum[0]) if minimum else 0) or None
    if backend_of(effective.get("cluster") or "").is_one_machine:
        return script_nodes
    is_literal = all(effective[name] is not None for name in SIZE_OPTIONS & effective.keys())
    replicas = effective.get("replicas") if is_literal else None
    spans_job = bool(replicas) and "nodes_per_replica" not in effective and _spans_job(script)
    needed = nodes_for_script(
        ScriptSize(
            script_nodes,
            script_spares,
            replicas=replicas,
            nodes_per_replica=None if spans_job else effective.get("nodes_per_replica", 1),
            spares=effective.get("spares") or 0,
            is_overridden=typed,
        )
    )
    if script_nodes and needed and needed > script_nodes and not typed:
        raise UsageError(
            f"{script.path} asks Slurm for {requested} nodes, and its replicas need {needed}",
            f"nodes = replicas x nodes-per-replica + spares: write #SBATCH --nodes={needed}",
        )
    return needed
