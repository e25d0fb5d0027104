"""`slurm-ft run`: runs the head in this process, usually as the last line of an sbatch script."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click

from slurm_ft import env
from slurm_ft.cli import shared_job
from slurm_ft.cli.common import Configured, current_settings, is_explicit, warn
from slurm_ft.cli.option_groups import GroupedCommand
from slurm_ft.cli.spec_options import folder_name, spec_options
from slurm_ft.cli.validation import checked_spec
from slurm_ft.controller.replacement_job import is_replacement
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, UsageError
from slurm_ft.head.head import HeadLocation
from slurm_ft.head.session import open_run, supervise_run
from slurm_ft.head.skipping import skip_reason
from slurm_ft.health.slingshot import vni_warning
from slurm_ft.launch.base import StepRequest
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.node_assignment import assign_to_run
from slurm_ft.launch.staging.mirror import staging_dir
from slurm_ft.node.rank_command import IMAGE_PYTHON, rank_argv
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder import naming
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import job_signals
from slurm_ft.submit import misplaced_runs, queue_folder, shared_folder, stages
from slurm_ft.submit.batch_step import (
    cancel_job_if_stopped,
    is_secondary_task,
    job_warnings,
    wait_for_first_task,
)
from slurm_ft.submit.job_checks import plain_job_warnings
from slurm_ft.submit.job_log import stream_to_job_log
from slurm_ft.submit.layout import with_recorded_layout
from slurm_ft.submit.numbered_runs import folder_in_job, mark_skipped
from slurm_ft.submit.own_job import job_of_script
from slurm_ft.submit.placement import allocation_placement, check_gpus, local_placement, new_job_id
from slurm_ft.submit.program_checks import check_dashes, check_here
from slurm_ft.submit.scripts.epilogue import handles_time_limit
from slurm_ft.submit.scripts.script import Script, fetch_job_script, submit_variables, without_suffix
from slurm_ft.submit.shared_script import check_script
from slurm_ft.submit.starting_point import warn_if_name_reused
from slurm_ft.submit.time_limit import outlast_signal, time_limit_alarm
from slurm_ft.util import lookup

EPILOG = """\b
Examples:
  exec slurm-ft run -- python train.py      (in an sbatch script)
  slurm-ft run --cluster local --replicas 2 -- titan --steps 20
"""


def parse_options(argv: Sequence[str], origin: str) -> dict[str, Any]:
    """Parses `slurm-ft run` arguments and returns the options that they set. Raises UsageError, citing `origin`."""
    try:
        context = run_command.make_context("slurm-ft run", [*argv, "--", "-"])
    except click.UsageError as error:
        raise UsageError(f"{origin}: {error.format_message()}", "see `slurm-ft run --help`") from None
    return {name: value for name, value in context.params.items() if name != "command" and is_explicit(name, context)}


def _given_options(options: dict[str, Any]) -> dict[str, Any]:
    """Merges options by precedence: `slurm-ft submit SCRIPT`, then this command line, then `# SLURM_FT` lines."""
    explicit = {name: value for name, value in options.items() if is_explicit(name)}
    lines = parse_options(shlex.split(os.environ[env.LINES]), "# SLURM_FT lines")
    overrides = parse_options(shlex.split(os.environ.get(env.OPTIONS, "")), f"${env.OPTIONS}")
    layers = lines, explicit, overrides
    given = lines | explicit | overrides
    for name in ("environment", "timeouts"):  # these add up
        given[name] = [item for layer in layers for item in layer.get(name, ())]
    return given


@dataclass(frozen=True)
class _RunFolder:
    """The folder of this command's run.

    Attributes:
        paths: The folder itself.
        requested: The folder that the command has asked for. It differs if the job has used it for another run.
        stage: The command's place among the runs of its job's script, or None outside a job and with `--jobs`.
        warning: What the user should know about the choice.
    """

    paths: RunPaths
    requested: str
    stage: stages.StageChoice | None
    warning: str | None = None


class RunCommand(Configured, GroupedCommand):
    brief = (
        "--replicas",
        "--run-dir",
        "--spares",
        "--save-every",
        "--preset",
        "--ranks-per-node",
        "--cluster",
        "--verbose",
    )


@click.command(cls=RunCommand, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--cluster",
    type=click.Choice(["slurm", "local"]),
    default="slurm",
    show_default=True,
    help="Run in the current Slurm allocation or on this machine.",
)
@spec_options
def run_command(**options: Any) -> None:
    """Run COMMAND once per rank in this allocation, and restart it after failures.

    COMMAND may be your usual launch line: srun, torchrun, accelerate launch or deepspeed, with its options. That line
    then sets the nodes and ranks of the replica.

    By default a program trains one model on all nodes, as under torchrun, and a torchft program gets one replica per
    node. Options can also be set by lines such as `# SLURM_FT --replicas=4` at the top of the sbatch script; the
    command line overrides them.
    """
    _refuse_nesting()
    check_dashes(options["command"][:1], "the command line")
    if is_replacement(os.environ) and not options["dry_run"]:
        from slurm_ft.join import replacement  # most jobs start a run

        replacement.take_part(options["command"])
    is_plain_job = env.LINES not in os.environ  # `slurm-ft submit` has neither read nor checked its script
    script = None
    if is_plain_job:
        script = fetch_job_script(os.environ)
        os.environ.update(submit_variables(script))
    given = _given_options(options)
    options |= given
    in_job = backend_of(options["cluster"]).uses_slurm
    spec, location = _plan_run(options, given, in_job)
    is_shared = spec.policy.is_shared
    if is_shared and script is not None:
        check_script(script)
    folder = _choose_folder(spec, location, options, in_job)
    spec = with_recorded_layout(spec, folder.paths)
    if options["dry_run"]:
        click.echo(dry_run(folder.paths, spec, location))
        return
    if in_job and is_secondary_task(os.environ) and not is_shared:
        wait_for_first_task(folder.paths.lease)
        return

    _enter_folder(folder, spec, options)
    if not is_shared:
        _exit_if_skipped(folder.paths, spec, location)
    if in_job and is_plain_job:
        warn(*plain_job_warnings(script, len(location.hosts), spec.policy, os.environ))
    has_own_ending = in_job and _script_handles_ending(script, given)
    if has_own_ending:
        warn("the script traps its --signal, so this run assumes --no-requeue: `#SBATCH --requeue` overrides that")
    stage_forbids_requeue = folder.stage is not None and not folder.stage.may_requeue
    if has_own_ending or stage_forbids_requeue:
        spec = replace(spec, policy=replace(spec.policy, requeue=False))

    code = _supervise(folder.paths, spec, location, options)
    if has_own_ending and code == EXIT_TRY_AGAIN:
        outlast_signal(spec.policy, location.job_id)
    sys.exit(code)


def _refuse_nesting() -> None:
    if env.SOCKET in os.environ:
        raise UsageError(
            f"this is rank {os.environ.get('RANK', '?')} of a run already; `slurm-ft run` cannot be nested",
            "pass the training program itself to `slurm-ft run --`, or submit the script that has `slurm-ft run` in it",
        )


def _plan_run(options: dict[str, Any], given: dict[str, Any], in_job: bool) -> tuple[RunSpec, HeadLocation]:
    """Completes `options` from the job, and returns the checked run with its nodes. Raises UsageError."""
    options["signal_is_warning"] = not options["save_signal"]
    if not options["save_signal"]:
        options["save_signal"] = job_signals.checkpoint_signal(os.environ) if in_job else ""
    if not in_job:
        spec = checked_spec(options, given, None, os.environ)
        warn(*check_here(spec.replica))
        return spec, local_placement(spec, new_job_id(Path(options["runs"]), spec.name))
    location = allocation_placement(os.environ)
    job_name = os.environ.get("SLURM_JOB_NAME")
    if job_name and not options["name"]:
        options["name"] = folder_name(without_suffix(job_name))
    spec = checked_spec(options, given, len(location.hosts), os.environ)
    warn(*check_here(spec.replica))
    check_gpus(location, os.environ)
    return spec, location


def _choose_folder(spec: RunSpec, location: HeadLocation, options: dict[str, Any], in_job: bool) -> _RunFolder:
    if spec.policy.is_shared:
        paths = shared_folder.folder_of(options["run_dir"] or f"{options['runs']}/{spec.name}-%j", os.environ)
        return _RunFolder(paths, str(paths.root), stage=None)
    job_id = os.environ.get("SLURM_JOB_ID", location.job_id)
    first_job_id = os.environ.get(env.FIRST_JOB, location.job_id)
    default = Path(options["runs"]) / f"{spec.name}-{first_job_id}"
    root = naming.expand(options["run_dir"] or str(default), job_id, os.environ)
    stage = None
    if "SLURM_JOB_ID" in os.environ:  # also for a local run inside a job
        stage = _stage_in_job(root, spec, options)
        root = stage.own.root
    if not in_job:
        return _RunFolder(RunPaths(root), root, stage)
    paths, warning = folder_in_job(root, spec, location.job_id, is_named=bool(options["run_dir"]))
    return _RunFolder(paths, root, stage, warning)


def _stage_in_job(root: str, spec: RunSpec, options: dict[str, Any]) -> stages.StageChoice:
    """Returns the stage of a command that asks for the folder `root`, and warns if it continues a run elsewhere."""
    root, warning = misplaced_runs.adopt(root, spec, os.environ, options["dry_run"])
    stage = stages.choose(root, options["run_dir"] or "", spec, os.environ)
    if not is_secondary_task(os.environ):
        warn(warning, stage.warning)
    return stage


def _enter_folder(folder: _RunFolder, spec: RunSpec, options: dict[str, Any]) -> None:
    """Records that the job uses this folder, and tells the user if that starts a new run."""
    warn(folder.warning)
    if spec.policy.is_shared:
        shared_folder.enter(folder.paths, spec.policy.jobs, os.environ)
    elif folder.stage is not None:
        folder.paths.create()
        queue_folder.hand_over(folder.paths, os.environ)
        folder.stage.record(folder.paths, os.environ)
    if not lookup.exists(folder.paths.spec):
        _announce_new_run(folder, spec.name, options)


def _announce_new_run(folder: _RunFolder, name: str, options: dict[str, Any]) -> None:
    """Names an earlier run that the user may have meant to continue."""
    root = folder.requested
    queued = os.environ.get(env.QUEUE_FOLDER, "")
    if folder.paths.root != RunPaths(root).root:
        click.echo(f"note: this job has used {root} already; this is a new run, without its checkpoints", err=True)
    elif not options["run_dir"]:
        warn_if_name_reused(Path(options["runs"]), name)
    elif not naming.is_fixed(queued):
        warn_if_name_reused(Path(queued).parent, name)  # earlier releases have put the script's runs there


def _exit_if_skipped(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> None:
    """Exits if this job must not continue the run, for example because an earlier job has finished it."""
    if not backend_of(spec.cluster).can_requeue:
        return
    if skip := skip_reason(paths, os.environ):
        mark_skipped(paths, location.job_id)
        click.echo(skip.message, err=True)
        sys.exit(skip.code)


def _script_handles_ending(script: Script | None, given: dict[str, Any]) -> bool:
    """Returns whether the job's script reacts to the time limit itself, and the user has not decided on requeues."""
    if script is None or "requeue" in given:
        return False
    return handles_time_limit(script)


def _supervise(paths: RunPaths, spec: RunSpec, location: HeadLocation, options: dict[str, Any]) -> int:
    """Supervises the run until it ends, and returns its exit code."""
    backend = backend_of(spec.cluster)
    log_options = options["tail"], options["verbose"], options.get("output", "")
    if backend.uses_slurm:
        for name, value in current_settings().variables().items():
            os.environ.setdefault(name, value)
    if spec.policy.is_shared:
        return shared_job.take_part(paths, spec, location, *log_options)
    open_run(paths, spec)
    if backend.uses_slurm:
        warn(*job_warnings(os.environ), vni_warning(spec, location.hosts, os.environ))
    replacement = job_of_script(paths, spec)
    click.echo(f"run folder: {paths.root}", err=True)
    with stream_to_job_log(paths, *log_options):
        alarm = time_limit_alarm(spec.policy, location.job_id) if backend.has_time_limit else ()
        code = supervise_run(paths, location, *alarm, spec=spec, replacement=replacement)
    for line in exit_summary(paths, code):
        click.echo(line, err=True)
    if backend.uses_slurm:
        cancel_job_if_stopped(code, os.environ)
    return code


def dry_run(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> str:
    """Returns the command line of each replica's job step."""
    layout = assign_to_run(location.hosts, spec)
    python = IMAGE_PYTHON if spec.replica.image else sys.executable
    rank = shlex.join(rank_argv(spec.replica.command, python, spec.replica.hooks))
    image = f", in a container of {spec.replica.image}" if spec.replica.image else ""
    lines = [f"# run folder {paths.root}", f"# each rank{image}: {rank}"]
    copy = staging_dir(paths.root, spec.stage, os.environ)
    for replica, hosts in enumerate(filter(None, layout.replicas)):
        request = StepRequest(paths, replica, 1, tuple(hosts))
        lines.append(shlex.join(backend_of(spec.cluster).step_argv(request, spec, copy)))
    return "\n".join(lines)
