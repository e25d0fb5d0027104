"""`slurm-ft submit`: submits a run to Slurm or Kubernetes, or starts it on this machine."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from slurm_ft.agent.launchers import check_launcher
from slurm_ft.cli import run
from slurm_ft.cli.common import Configured, current_settings, is_explicit, warn
from slurm_ft.cli.kubernetes import KUBERNETES_ONLY, kubernetes_options, submit_to_kubernetes
from slurm_ft.cli.launch_options import apply_launch_options, gpus_left
from slurm_ft.cli.option_groups import GroupedCommand
from slurm_ft.cli.spec_options import make_spec, parse_env_options, spec_options
from slurm_ft.cli.submit_follow import follow_run
from slurm_ft.cli.submit_script import build_submission, typed_sbatch_options
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.health.software import run_warnings
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder import naming
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings.defaults import with_settings
from slurm_ft.slurm.client import SlurmClient, SubmittedJob
from slurm_ft.submit import arrays, local_run, shared_array
from slurm_ft.submit.chain import submit_chain
from slurm_ft.submit.job_request import JobRequest, check_allowed, options_of, prepare, script_for
from slurm_ft.submit.job_settings import job_settings, parse_arguments
from slurm_ft.submit.placement import local_placement
from slurm_ft.submit.program_checks import check_before_queue, check_dashes, check_here, check_image
from slurm_ft.submit.script_submission import ScriptSubmission, avoiding_bad_nodes, submit_script
from slurm_ft.submit.scripts import prologue, sbatch_lines
from slurm_ft.submit.scripts import script as scripts
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.slurm_job import submit_run
from slurm_ft.submit.starting_point import announce
from slurm_ft.submit.submitted_run import (
    Submitted,
    after_submission,
    check_shared,
    record_submission,
    reserve_run_folder,
)
from slurm_ft.submit.time_limit import short_limit_warning, warning_seconds
from slurm_ft.submit.titan_check import check_titan, check_titan_versions

EPILOG = """\b
Examples:
  slurm-ft submit job.sbatch
  slurm-ft submit --nodes-per-replica 16 --gpus-per-node 8 -- python train.py
  slurm-ft submit --cluster local --replicas 4 --min-replicas 2 -- titan --steps 60
  slurm-ft submit --cluster kubernetes --image IMAGE --volume runs:/runs --replicas 4 -- python train.py
"""


class SubmitCommand(Configured, GroupedCommand):
    brief = (
        "--replicas",
        "--nodes-per-replica",
        "--gpus-per-node",
        "--spares",
        "--time",
        "--partition",
        "--run-dir",
        "--cluster",
        "--dry-run",
    )
    keys = ("runs", "spares")


@click.command(cls=SubmitCommand, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--cluster", type=click.Choice(["auto", "slurm", "local", "kubernetes"]), default="auto",
              show_default=True, help="Where to run. auto means Slurm and fails if sbatch is missing.")  # fmt: skip
@spec_options
@click.option(
    "--time",
    "time_limit",
    metavar="DURATION",
    help="The job's time limit, such as 8h or 8:00:00. A bare number is in minutes.",
)
@click.option("--partition", "-p", help="Slurm partition.")
@click.option("--account", "-A", help="Slurm account.")
@click.option("--qos", help="Slurm quality of service.")
@click.option("--gpus-per-node", type=int, help="GPUs per node.")
@click.option("--cpus-per-node", type=int, help="CPUs per node.")
@click.option("--mem", metavar="SIZE", help="Memory per node, such as 64G. A bare number is in MiB.")
@click.option("--sbatch-arg", "sbatch_args", multiple=True, metavar="--OPTION=VALUE",
              help="Pass an extra option to sbatch. Repeatable.")  # fmt: skip
@click.option(
    "--setup",
    multiple=True,
    metavar="LINE",
    help="Shell line to run at the start of the job, such as `module load rocm`. Repeatable.",
)
@click.option("--local-run-dir", is_flag=True, help="Skip the check that the run folder is on a shared file system.")
@click.option(
    "--chain", type=click.IntRange(1), default=1, show_default=True, metavar="N",
    help="Submit N dependent jobs. Each resumes the run when the previous one reaches its time limit.",
)  # fmt: skip
@kubernetes_options
@click.option("--no-wait", is_flag=True, help="Exit after submitting instead of following the run.")
@click.option(
    "--parsable",
    is_flag=True,
    help="Print only the job ID, as for `sbatch --dependency=afterok:ID`. Implies --no-wait.",
)
def submit_command(**options: Any) -> None:
    """Submit COMMAND as a fault-tolerant training run and follow its progress.

    The job has replicas x nodes-per-replica + spares nodes, and COMMAND runs once per rank. A launcher such as torchrun
    runs once per node. COMMAND can also be an sbatch script that calls `slurm-ft run`; options given here override the
    script's. With --jobs, the nodes are divided among that many jobs.

    Exits with the run's exit code, unless --no-wait is set. Ctrl-C detaches without stopping the run; on a terminal it
    asks first.
    """
    check_dashes(options["command"][:1], "the command line")
    script = scripts.find(options["command"])
    backend = backend_of(options["cluster"])
    can_have_spares = backend.uses_slurm and options["jobs"] == 1
    if not can_have_spares and not is_explicit("spares"):  # the setting is for the nodes of one Slurm job
        options["spares"] = 0
    if script is None or not backend.uses_slurm:  # only sbatch reads a script's options
        apply_launch_options(options)
    if options["cluster"] == "kubernetes":
        submit_to_kubernetes(options)
        return
    for name in KUBERNETES_ONLY:
        if is_explicit(name):
            raise UsageError(f"--{name.replace('_', '-')} is for Kubernetes", "add `--cluster kubernetes`")
    if not backend.uses_slurm:
        _submit_command(options, "local", options["gpus_per_node"], _submit_local)
        return
    _check_sbatch(options["dry_run"])
    if script is None:
        _submit_command(options, "slurm", _gpus_of_job(options), _submit_slurm)
    else:
        _submit_script(script, options)


def _submit_command(
    options: dict[str, Any],
    cluster: str,
    gpus: int | None,
    submit: Callable[[dict[str, Any], RunSpec], Submitted | None],
) -> None:
    """Submits a command and follows its run. `submit` returns None if there is no run to follow."""
    ranks = options["ranks_per_node"]
    if ranks is None:
        ranks = gpus_left(gpus or 0, parse_env_options(options["environment"])) or 1
    spec = make_spec(options, cluster, ranks)
    since = _existing_log_size(options["run_dir"])
    follows_run = not any(options[name] for name in ("no_wait", "parsable", "dry_run"))
    if not follows_run:  # otherwise the ranks' own warnings follow
        warn(*run_warnings(spec))
    submitted = submit(options, spec)
    if submitted is None:
        return
    _show_and_follow(options, spec.name, submitted, cluster, since, spec.policy.jobs)


def _gpus_of_job(options: dict[str, Any]) -> int | None:
    """Returns the GPUs per node that the job requests through any sbatch option or setting."""
    if options["gpus_per_node"] is not None:
        return int(options["gpus_per_node"])
    nodes = (options["replicas"] or 1) * options["nodes_per_replica"] + options["spares"]
    own = {"nodes": str(nodes // max(1, options["jobs"])), **parse_arguments(options["sbatch_args"])}
    site = job_settings(current_settings(), own, os.environ)
    return sbatch_lines.gpus_per_node(site.options() | own)


def _existing_log_size(run_dir: str | None) -> int:
    """Returns the size of the event log that earlier jobs wrote in this run folder."""
    if not run_dir or not naming.is_fixed(run_dir):
        return 0
    return log_size(RunPaths(run_dir).events)


def _submit_script(script: Script, options: dict[str, Any]) -> None:
    """Submits the user's sbatch script and follows its run."""
    request, run_dir, nodes = build_submission(script, options)
    settings = current_settings()
    check_allowed(options["sbatch_args"], settings.get_list("allowed_sbatch_args"))
    if options["dry_run"]:
        _show_sbatch_command(request)
        return
    if run_dir and not options["local_run_dir"]:
        check_shared(Path(run_dir), nodes)
    site = with_settings(RunSpec(script.name, ReplicaSpec(options["command"])), settings, os.environ)
    request = avoiding_bad_nodes(request, site.host)

    def link(number: int, first: str, after: tuple[str, ...]) -> SubmittedJob:
        return submit_script(replace(request, options=request.options + after, chain=number, first_job=first))

    queued = request.queue_folder
    since = _existing_log_size(queued)
    with reserve_run_folder(queued):
        links = submit_chain(options["chain"], link)
    first = links[0]
    if arrays.has_separate_runs(scripts.options_with(script, request.options), queued):
        _show_array(options, script.name, first.job_id, queued)
        return
    paths = RunPaths(naming.expand(queued, first.job_id))
    with after_submission(links):
        paths.create()
        record_submission(paths, script.name, links)
    if run_dir != queued and not options["parsable"]:
        click.echo("note: the job chooses its run folder when it starts; the path below will lead to it", err=True)
    submitted = Submitted(first.job_id, paths, first.cluster)
    _show_and_follow(options, script.name, submitted, "slurm", since, request.jobs, is_script=True)


def _show_sbatch_command(request: ScriptSubmission) -> None:
    for name, value in request.variables.items():
        click.echo(f"{name}={shlex.quote(value)} \\")
    click.echo(shlex.join(request.argv()))


def _show_array(options: dict[str, Any], name: str, job_id: str, run_dir: str) -> None:
    if options["parsable"]:
        click.echo(job_id)
    else:
        arrays.show(name, job_id, run_dir)


def _show_and_follow(
    options: dict[str, Any],
    name: str,
    submitted: Submitted,
    cluster: str,
    since: int,
    jobs: int,
    is_script: bool = False,
) -> None:
    """Prints the job ID. Without --no-wait or --parsable, follows the run and exits with its code."""
    job_id = submitted.job_id
    if options["parsable"]:
        click.echo(job_id)
        return
    uses_slurm = backend_of(cluster).uses_slurm
    job = f"job {job_id}" if uses_slurm else job_id
    is_shared = jobs > 1
    if is_shared:
        job += f", an array of {jobs} jobs that share the run"
    click.echo(f"submitted {name} as {job}", err=True)
    click.echo(f"run folder: {submitted.paths.root}", err=True)
    if options["no_wait"]:
        return
    verbose = options["verbose"]
    code = follow_run(submitted.paths, job_id, cluster, submitted.cluster, since, verbose, is_script, is_shared)
    has_failed = 0 < code < 128  # higher codes stand for signals
    if has_failed and uses_slurm and not is_shared:  # a setup line may have failed without ending the script
        logs = SlurmClient(cluster=submitted.cluster).log_files(job_id)
        if logs:
            click.echo(f"job log: {logs[-1]}", err=True)
    sys.exit(code)


def _check_sbatch(dry_run: bool) -> None:
    """Raises UsageError if sbatch is missing. A dry run does not need it."""
    if dry_run or shutil.which("sbatch"):
        return
    raise UsageError(
        "there is no Slurm here (no sbatch on the PATH)",
        "load your site's Slurm module, or run on this machine with `--cluster local`",
    )


def _submit_local(options: dict[str, Any], spec: RunSpec) -> Submitted | None:
    """Checks a run and starts it on this machine. Returns None for a dry run."""
    warn(*check_here(spec.replica))
    check_launcher(spec.replica)
    check_titan_versions(spec.replica, {}, is_dry_run=options["dry_run"])
    check_titan(spec.replica, spec.replicas, run_dir=options["run_dir"])
    if options["tail"]:
        raise UsageError("--tail needs a job log, which local runs do not have", "use `slurm-ft logs 0/0 -f`")
    announce(spec, Path(options["runs"]), options["run_dir"])
    pending = local_run.new_submission(spec, Path(options["runs"]), options["run_dir"])
    if options["dry_run"]:
        click.echo(run.dry_run(pending.paths, spec, local_placement(spec, pending.job_id)))
        return None
    return local_run.start(spec, pending)


def _submit_slurm(options: dict[str, Any], spec: RunSpec) -> Submitted | None:
    """Checks a run and submits its job. Returns None for a dry run, and for an array of separate runs."""
    check_image(spec.replica.image)
    request = _job_request(options, spec)
    _check_job(options, request)
    announce(spec, Path(options["runs"]), options["run_dir"])
    if options["dry_run"]:
        click.echo(f"# sbatch {request.folder}/submission_file_<id>.sh")
        click.echo(script_for(request), nl=False)
        return None
    submitted = submit_run(request, options["local_run_dir"], options["chain"])
    if arrays.has_separate_runs(options_of(request), request.run_dir):
        _show_array(options, spec.name, submitted.job_id, request.run_dir)
        return None
    return submitted


def _job_request(options: dict[str, Any], spec: RunSpec) -> JobRequest:
    request = prepare(
        spec,
        runs=Path(options["runs"]),
        run_dir=options["run_dir"],
        named=typed_sbatch_options(options),
        extra=options["sbatch_args"],
        setup=options["setup"],
        settings=current_settings(),
    )
    return replace(request, tail=options["tail"], verbose=options["verbose"])


def _check_job(options: dict[str, Any], request: JobRequest) -> None:
    """Prints warnings about a job. Raises UsageError if its run cannot start."""
    spec = request.spec
    job_options = options_of(request)
    check_titan_versions(spec.replica, job_options, request.setup, options["dry_run"])
    check_titan(spec.replica, spec.replicas, "\n".join(options["setup"]), job_options, request.run_dir)
    warn(short_limit_warning(job_options.get("time"), warning_seconds(spec.policy)))
    if not spec.replica.image:
        surroundings = prologue.of_job(job_options, has_setup=bool(request.setup))
        warn(*check_before_queue(spec.replica.command, surroundings, may_refuse=not options["dry_run"]))
    if spec.policy.is_shared:
        shared_array.check_no_chain(options["chain"])
        warn(shared_array.common_log_warning(job_options))
    else:
        warn(arrays.check(job_options, request.run_dir, options["chain"]))
