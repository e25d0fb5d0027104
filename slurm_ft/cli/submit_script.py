"""Builds the sbatch call for `slurm-ft submit SCRIPT`, without contacting Slurm."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import click

from slurm_ft.agent.launchers import check_launcher
from slurm_ft.cli import run
from slurm_ft.cli.common import current_settings, is_explicit, warn
from slurm_ft.cli.script_division import check_srun_totals, count_jobs, nodes_per_job
from slurm_ft.cli.script_options import (
    SIZE_OPTIONS,
    UNKNOWN_OPTIONS,
    is_computed,
    needed_nodes,
    parse_run_line,
    scaled_totals,
    surroundings_of,
)
from slurm_ft.cli.script_validation import check_first_run, check_resume, check_titan_command
from slurm_ft.cli.spec_options import folder_name, given_timeouts
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.timeout_settings import SETTINGS
from slurm_ft.errors import UsageError
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.run_folder import naming
from slurm_ft.settings.defaults import with_named_timeouts, with_settings
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.job_signals import NO_SIGNAL
from slurm_ft.slurm.requeue_settings import refuse_expedite
from slurm_ft.submit import arrays, queue_folder, shared_array, srun_options
from slurm_ft.submit.job_settings import SBATCH_OPTIONS, job_settings, parse_arguments, sbatch_value
from slurm_ft.submit.script_submission import ScriptSubmission, missing_options
from slurm_ft.submit.scripts import run_line, sbatch_lines
from slurm_ft.submit.scripts import script as scripts
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.scripts.script_checks import check_launch, script_warnings, submission_warnings
from slurm_ft.submit.shared_script import sharing_warnings
from slurm_ft.submit.time_limit import warning_seconds

IGNORED_SETTINGS = ("setup", "sbatch_args")
"""The settings that do not apply to a script, which has its own setup lines and sbatch options."""


class ScriptJob(NamedTuple):
    """The sbatch call for a script. The folder and the node count of its run are None if only the job can tell."""

    request: ScriptSubmission
    run_dir: str | None
    nodes: int | None


@dataclass(frozen=True)
class _ScriptRun:
    """What is known of a script's first `slurm-ft run` at submission.

    Attributes:
        given: Its options from all sources. None stands for a value that is known only in the job.
        program: Its command, without a leading srun.
        nodes: The number of nodes that it needs in each job, or None if that is unknown.
        is_resized: Whether the command line of `submit` or `--jobs` changes its size.
        jobs: The number of jobs that share it.
    """

    given: dict[str, Any]
    program: tuple[str, ...]
    nodes: int | None
    is_resized: bool
    jobs: int


def build_submission(script: Script, options: dict[str, Any]) -> ScriptJob:
    """Returns the sbatch call for a script and the options of `submit`, and prints warnings about it.

    Raises UsageError if the script is certain to fail at its `slurm-ft run`.
    """
    script = replace(script, options={**script.options, **sbatch_lines.options_from_environ(os.environ)})
    if options["setup"]:
        raise UsageError("--setup cannot be used with your own sbatch script", f"put the line into {script.path}")
    typed = _typed_options(options)
    first_run = _read_run(script, typed)
    given = first_run.given
    script_args = tuple(options["command"][1:])

    overrides = _sbatch_overrides(script, options, first_run)
    warning = _warning_seconds(given)
    arguments = (*missing_options(script, warning), *overrides)
    job_script = replace(script, options=scripts.options_with(script, overrides))

    refuse_expedite(job_script.options)
    launch_warning = check_launch(job_script)
    ranks = given.get("ranks_per_node", sbatch_lines.gpus_per_node(job_script.options))
    if first_run.program and ranks:
        check_launcher(ReplicaSpec(first_run.program, given.get("nodes_per_replica") or 1, ranks))
    job_options = {"signal": f"{NO_SIGNAL}@{warning}", **scripts.options_with(script, arguments)}
    warnings = script_warnings(replace(script, options=job_options), warning) + submission_warnings(job_script)
    warnings += check_first_run(job_script, given, may_refuse=not options["dry_run"])

    name = given.get("name") or folder_name(script.name)
    run_dir = _plain_run_dir(job_script, given, options, name)
    if first_run.program and ranks:
        check_titan_command(script, first_run.program, script_args, ranks, given, run_dir, first_run.jobs)
    queued = _queue_folder(run_dir, given, options["runs"], name)
    folder = run_dir or given.get("run_dir") or queued
    array_warnings = _check_array(job_script, folder, first_run.jobs, options["chain"])
    warn(*warnings, launch_warning, *array_warnings)
    if run_dir:
        check_resume(script, run_dir, first_run.program, bool(given.get("force_resume")))
    if first_run.jobs > 1:
        queued = naming.for_shared_run(queued)
        run_dir = run_dir and naming.for_shared_run(run_dir)

    run_argv = _run_argv(typed)
    # An exclusive job gets all GPUs, however few it requests.
    may_get_more_gpus = "exclusive" in script.options and "gpus_per_node" in typed
    if may_get_more_gpus and ranks and "ranks_per_node" not in given:
        run_argv.append(f"--ranks-per-node={ranks}")
    request = ScriptSubmission(
        script, arguments, script_args, tuple(run_argv), warning=warning, queue_folder=queued, jobs=first_run.jobs
    )
    return ScriptJob(request, run_dir, first_run.nodes and first_run.nodes * first_run.jobs)


def _check_array(script: Script, folder: str, jobs: int, chain: int) -> Sequence[str | None]:
    """Returns warnings about the tasks of the script's array, if it has one. Raises UsageError."""
    if jobs == 1:
        return [arrays.check(script.options, folder, chain)]
    shared_array.check_no_chain(chain)
    naming.check_one_folder(folder)
    return sharing_warnings(script, jobs)


def _typed_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options that are set on the command line, and not by a setting or a default."""
    parameters = click.get_current_context().command.params
    return {item.name: options[item.name] for item in parameters if item.name and is_explicit(item.name)}


def _read_run(script: Script, typed: dict[str, Any]) -> _ScriptRun:
    """Merges the run's options: the `typed` ones override its own line, which overrides the `# SLURM_FT` lines."""
    in_comments = run.parse_options(script.run_args, f"{script.path}, # SLURM_FT lines")
    on_line, program = parse_run_line(script)
    if run_line.has_alternatives(script.text) and "nodes" in script.options:  # the job may run another line
        on_line |= dict.fromkeys(SIZE_OPTIONS.intersection(on_line))
    in_script = in_comments | on_line
    given = in_script | typed
    is_resized = not SIZE_OPTIONS.isdisjoint(typed)
    jobs = count_jobs(script, given)
    if jobs > 1:
        nodes = nodes_per_job(script, given, is_resized, jobs)
    else:
        nodes = needed_nodes(script, given, is_resized, script_spares=in_script.get("spares") or 0)
    if detect_launcher(program) == "srun":
        srun, program = srun_syntax.split(program[1:], unexpanded=True)
        srun_options.check(srun, program)
        if jobs > 1:
            check_srun_totals(script, srun)
        given.setdefault("ranks_per_node", None)  # srun's task count, which is known only in the job
    return _ScriptRun(given, program, nodes, is_resized or jobs > 1, jobs)


def _sbatch_overrides(script: Script, options: dict[str, Any], first_run: _ScriptRun) -> tuple[str, ...]:
    """Returns the sbatch options that the command line, the settings and the run's size add to the script's own."""
    typed = typed_sbatch_options(options)
    own = {**script.options, **typed, **parse_arguments(options["sbatch_args"])}
    site = job_settings(current_settings().without(IGNORED_SETTINGS), own, os.environ)
    requested = {name: str(value) for name, value in (site.named | typed).items() if value}
    if "job-name" not in script.options:
        requested["job-name"] = script.path.name  # sbatch's default
    keeps_own_size = "nodes" in script.options and not first_run.is_resized
    if first_run.nodes and not keeps_own_size:
        requested["nodes"] = str(first_run.nodes)
        requested |= scaled_totals(script, first_run.nodes)
    if first_run.jobs > 1:
        requested |= shared_array.array_options(first_run.jobs, own)
        if own.get("open-mode", "append") != "append":  # a job that starts would erase the log of one that runs
            requested["open-mode"] = "append"
    if uneven := sbatch_lines.uneven_gpus({**script.options, **requested}):
        raise UsageError(
            f"{script.path}: {uneven}, but every node runs the same number of ranks", "write #SBATCH --gpus-per-node=N"
        )
    named = [f"--{name}={value}" for name, value in requested.items()]
    return (*named, *options["sbatch_args"])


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


def _warning_seconds(given: dict[str, Any]) -> int:
    """Returns how early the script's run must be warned of the time limit, as far as its timeouts are known."""
    timeouts = given_timeouts({**given, "timeouts": given.get("timeouts") or ()})
    own = RunSpec("script", ReplicaSpec(()), policy=with_named_timeouts(Policy(), timeouts))
    fields = [SETTINGS[name].field for name in timeouts]
    return warning_seconds(with_settings(own, current_settings(), os.environ, fields).policy)


def _plain_run_dir(script: Script, given: dict[str, Any], options: dict[str, Any], name: str) -> str | None:
    """Returns the folder of the script's first run, or None unless it is plain to see. The job is not bound by it."""
    if is_explicit("run_dir"):
        return os.path.abspath(str(options["run_dir"]))
    line = run_line.first_run_line(script.text)
    if line is None or is_computed(given, (UNKNOWN_OPTIONS, "run_dir", "runs", "name")):
        return None
    if run_line.has_alternatives(script.text):
        return None
    runs = os.path.abspath(options["runs"]) if is_explicit("runs") else given.get("runs", options["runs"])
    folder = given.get("run_dir") or f"{runs}/{name}-%j"
    directory = "/" if os.path.isabs(folder) else surroundings_of(script, line).directory
    if directory is None or folder.startswith("~"):
        return None
    return os.path.abspath(Path(directory, folder))


def _queue_folder(run_dir: str | None, given: dict[str, Any], runs: str, name: str) -> str:
    """Returns the folder that stands for the run until its job starts."""
    is_chosen_by_user = given.get("run_dir") or given.get("runs")
    if run_dir and is_chosen_by_user:
        return run_dir
    is_per_task = naming.differs_by_task(given.get("run_dir") or "%j")
    return queue_folder.default(runs, name, is_per_task)


def _run_argv(typed: Mapping[str, Any]) -> list[str]:
    """Returns the arguments that pass the options of `submit` on to the script's `slurm-ft run`."""
    argv = []
    for item in run.run_command.params:
        if item.name is not None and item.name in typed:
            argv += _to_argv(item, typed[item.name])
    return argv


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
