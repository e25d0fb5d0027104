"""`slurm-ft submit`: submits a run to Slurm or Kubernetes, or starts it on this machine."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click
from slurm_ft.cli.option_groups import GroupedCommand
from click.core import ParameterSource

from slurm_ft import config, control
from slurm_ft.agent.launchers import check_launcher
from slurm_ft.cli import run
from slurm_ft.cli.common import Configured, check_image, check_program, folder_name, make_spec, spec_options, was_typed
from slurm_ft.cli.kubernetes import KUBERNETES_ONLY, kubernetes_options, submit_to_kubernetes
from slurm_ft.controller import requeue
from slurm_ft.controller.requeue import wait_for_next_job, wait_for_resume
from slurm_ft.controller.resume import check_same_training
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, UsageError
from slurm_ft.event_log import log_size
from slurm_ft.files import write_json
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.job_failure import diagnose
from slurm_ft.observe.jobs import JobWatch
from slurm_ft.observe.live import POLL_SECONDS, follow
from slurm_ft.observe.summary import exit_summary
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, SubmittedJob
from slurm_ft.submit import launch_line, local_run, sbatch_lines, slurm_job
from slurm_ft.submit import script as scripts
from slurm_ft.submit.chain import record_chain, submit_chain
from slurm_ft.submit.placement import local_placement
from slurm_ft.submit.script import Script
from slurm_ft.submit.script_checks import check_launch, late_signal_warning, limit_and_warning, script_warnings
from slurm_ft.submit.script_submission import Submission, as_chain_link, missing_options, submit_script
from slurm_ft.submit.slurm_job import (
    Submitted,
    after_submission,
    check_allowed,
    prepare,
    reserve_run_folder,
    submit_run,
)
from slurm_ft.submit.starting_point import announce, warn_if_name_reused
from slurm_ft.submit.time_limit import short_limit_warning, warning_seconds
from slurm_ft.submit.titan_check import check_titan

SBATCH = {"time_limit": "time", "partition": "partition", "account": "account", "qos": "qos",
          "gpus_per_node": "gpus-per-node", "cpus_per_node": "cpus-per-task", "mem": "mem"}  # fmt: skip
"""Maps parameters of `submit` to sbatch options."""
EQUIVALENT_OPTIONS = {
    "gpus-per-node": {"gres", "gpus", "gpus-per-task", "gpus-per-socket", "tres-per-task"},
    "mem": {"mem-per-cpu", "mem-per-gpu"},
    "cpus-per-task": {"cpus-per-gpu"},
}
"""sbatch options that request the same resource. If a script uses one, the matching setting is not applied."""
SIZE_OPTIONS = {"replicas", "nodes_per_replica", "spares"}


def build_submission(script: Script, options: dict[str, Any]) -> tuple[Submission, str, int]:
    """Returns the sbatch call, the run folder (`%j` is the job ID) and the node count for a user's script.

    Raises UsageError if the script has invalid `slurm-ft run` options or requests too few nodes.
    """
    context = click.get_current_context()
    script = replace(script, options={**script.options, **sbatch_lines.options_from_environ(os.environ)})
    if options["setup"]:
        raise UsageError("--setup cannot be used with your own sbatch script", f"put the line into {script.path}")
    typed = {item.name for item in context.command.params if item.name and was_typed(item.name)}
    argv = [
        arg for item in run.run_command.params if item.name in typed for arg in _to_argv(item, options[item.name or ""])
    ]
    lines = run.parse_options(script.run_args, f"{script.path}, # SLURM_FT lines")
    own, program = _parse_run_line(script)
    effective = lines | own | {name: options[name] for name in typed}
    run_dir = _run_dir(script, options, effective)
    nodes = _nodes(script, effective, bool(typed & SIZE_OPTIONS))
    requested = {}
    for name, arg in SBATCH.items():
        by_script = not script.options.keys().isdisjoint({arg} | EQUIVALENT_OPTIONS.get(arg, set()))
        if options[name] not in (None, "") and (name in typed or not by_script):
            requested[arg] = options[name]
    requested |= {} if "job-name" in script.options else {"job-name": script.path.name}  # sbatch's default
    if nodes and ("nodes" not in script.options or typed & SIZE_OPTIONS):
        requested["nodes"] = nodes
    uneven = sbatch_lines.uneven_gpus({**script.options, **{name: str(value) for name, value in requested.items()}})
    if uneven:
        raise UsageError(f"{script.path}: {uneven}, but every node runs the same number of ranks", "write #SBATCH --gpus-per-node=N")
    named = [f"--{name}={value}" for name, value in requested.items()]
    warning = warning_seconds(Policy(save_within=effective.get("save_within") or Policy().save_within))
    overrides = (*named, *options["sbatch_args"])
    arguments = (*missing_options(script, warning), *overrides)
    late = late_signal_warning(script, options["sbatch_args"], warning)
    short = short_limit_warning(*limit_and_warning(script, arguments, warning))
    effective_script = replace(script, options=scripts.options_with(script, overrides))
    launch = check_launch(effective_script)
    ranks = effective.get("ranks_per_node", sbatch_lines.gpus_per_node(effective_script.options))
    if program and ranks:
        check_launcher(ReplicaSpec(program, effective.get("nodes_per_replica") or 1, ranks))
        _check_titan_in_script(program, options["command"][1:], ranks, effective)
    for message in filter(None, (*script_warnings(script), launch, late, short)):
        click.echo(f"warning: {message}", err=True)
    only_run = len(re.findall(r"^[^#\n]*slurm-ft\s+run\b", script.text, re.MULTILINE)) == 1
    _check_resume(run_dir, program if only_run else (), bool(effective.get("force_resume")))
    argv.append(f"--run-dir={run_dir}")
    request = Submission(script, arguments, tuple(options["command"][1:]), tuple(argv), warning=warning)
    return request, run_dir, nodes or 2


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


def _check_titan_in_script(program: Sequence[str], passed: Sequence[str], ranks: int, effective: dict[str, Any]) -> None:
    """Check a script's `titan` command, unless the shell computes a part of it. `passed` are the script's arguments."""
    argv = tuple(item for arg in program for item in (passed if arg == "$@" else [arg]))
    nodes = effective.get("nodes_per_replica", 1)
    if nodes and "image" not in effective and all(shlex.quote(arg) == arg for arg in argv):
        check_titan(ReplicaSpec(argv, nodes, ranks), effective.get("replicas") or 1)


def _parse_run_line(script: Script) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Returns the options and program of the script's `slurm-ft run` line. Values that the shell expands are None.

    Raises UsageError for invalid options.
    """
    run_line = launch_line.own_run(script.text)
    if run_line is None:
        return {}, ()
    number, argv, program = run_line
    names = {arg: item.name for item in run.run_command.params for arg in item.opts}
    known: list[str] = []
    unknown: dict[str, Any] = {}
    for arg in argv:
        option = arg if arg.startswith("-") else known.pop() if known and "$" in arg else ""
        if "$" in arg or "`" in arg:
            unknown[names.get(option.partition("=")[0]) or ""] = None
        else:
            known.append(arg)
    given = run.parse_options(shlex.split(" ".join(known)), f"{script.path}, line {number}")
    return given | unknown, tuple(arg.strip("\"'") for arg in program)


def _to_argv(item: click.Parameter, value: Any) -> list[str]:
    """Converts an option back to arguments, or to [] if the job does not need it."""
    if not isinstance(item, click.Option) or item.name in ("cluster", "dry_run", "run_dir", "runs"):
        return []
    if item.is_flag:
        return [item.opts[0]] if value else list(item.secondary_opts[:1])
    values = value if item.multiple else [value]
    return [f"{item.opts[0]}={entry}" for entry in values]


def _run_dir(script: Script, options: dict[str, Any], effective: dict[str, Any]) -> str:
    if effective.get("run_dir"):
        return str(Path(effective["run_dir"]).absolute())
    runs = Path(effective.get("runs") or options["runs"]).absolute()
    return f"{runs}/{effective.get('name') or folder_name(script.name)}-%j"


def _nodes(script: Script, effective: dict[str, Any], typed: bool) -> int:
    """Returns the number of nodes that the run needs, or the script's --nodes if the replica count is unknown."""
    requested = script.options.get("nodes", "")
    minimum = re.match(r"\d+(?![\dkm])", requested)  # of `2-4` the job may get 2
    number = int(minimum[0]) if minimum else 0
    known = all(effective[name] is not None for name in SIZE_OPTIONS & effective.keys())
    if not known or not effective.get("replicas") or effective.get("cluster") == "local":
        return number
    needed: int = effective["replicas"] * effective.get("nodes_per_replica", 1) + effective.get("spares", 0)
    if number and needed > number and not typed:
        raise UsageError(
            f"{script.path} asks Slurm for {requested} nodes, and its replicas need {needed}",
            f"nodes = replicas x nodes-per-replica + spares: write #SBATCH --nodes={needed}",
        )
    return needed if typed else max(number, needed)


EPILOG = """\b
Examples:
  slurm-ft submit --replicas 16 --gpus-per-node 8 --time 8:00:00 -- python train.py
  slurm-ft submit --cluster local --replicas 4 --min-replicas 2 -- titan --steps 60
  slurm-ft submit --cluster kubernetes --image IMAGE --volume runs:/runs --replicas 4 -- python train.py
"""

DETACHED = "detached from the run"


class SubmitCommand(Configured, GroupedCommand):
    keys = tuple(key.name for key in config.KEYS if key.kind != "texts")


@click.command(cls=SubmitCommand, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--cluster", type=click.Choice(["auto", "slurm", "local", "kubernetes"]), default="auto",
              show_default=True, help="Where to run. auto means Slurm and fails if sbatch is missing.")  # fmt: skip
@spec_options
@click.option("--time", "time_limit", help="The job's time limit, in sbatch's format.")
@click.option("--partition", "-p", help="Slurm partition.")
@click.option("--account", "-A", help="Slurm account.")
@click.option("--qos", help="Slurm quality of service.")
@click.option("--gpus-per-node", type=int, help="GPUs per node.")
@click.option("--cpus-per-node", type=int, help="CPUs per node.")
@click.option("--mem", help="Memory per node, in sbatch's format.")
@click.option("--sbatch-arg", "sbatch_args", multiple=True, metavar="--OPTION=VALUE",
              help="Pass an extra option to sbatch. Repeatable.")  # fmt: skip
@click.option("--setup", multiple=True, metavar="LINE", help="Shell line to run at the start of the job, such as `module load rocm`. Repeatable.")
@click.option("--local-run-dir", is_flag=True, help="Skip the check that the run folder is on a shared file system.")
@click.option(
    "--chain", type=click.IntRange(1), default=1, show_default=True, metavar="N",
    help="Submit N dependent jobs. Each resumes the run when the previous one reaches its time limit.",
)  # fmt: skip
@kubernetes_options
@click.option("--no-wait", is_flag=True, help="Exit after submitting instead of following the run.")
@click.option("--parsable", is_flag=True, help="Print only the job ID. Implies --no-wait.")
def submit_command(**options: Any) -> None:
    """Submit COMMAND as a fault-tolerant training run and follow its progress.

    The job has replicas x nodes-per-replica + spares nodes, and COMMAND runs once per rank. COMMAND can also be an
    sbatch script that calls `slurm-ft run`; options given here override the script's.

    Exits with the run's exit code, unless --no-wait is set. Ctrl-C detaches without stopping the run; on a terminal it
    asks first.
    """
    script = scripts.find(options["command"])
    if options["cluster"] == "kubernetes":
        submit_to_kubernetes(options)
        return
    for name in KUBERNETES_ONLY:
        if was_typed(name):
            raise UsageError(f"--{name.replace('_', '-')} is for Kubernetes", "add `--cluster kubernetes`")
    if script is not None and options["cluster"] != "local":
        _submit_script(script, options)
        return
    cluster = _cluster(options["cluster"], options["dry_run"])
    if cluster == "local":
        _reset_slurm_settings(options)
    given = (options["ranks_per_node"], _gpus(options, cluster), 1)
    ranks = next(number for number in given if number is not None)
    replicas = 1 if options["replicas"] is None else options["replicas"]
    spec = make_spec(options, cluster, replicas, ranks)
    submit = _submit_local if cluster == "local" else _submit_slurm
    since = _existing_log_size(options["run_dir"])
    submitted = submit(options, spec)
    if submitted is None:
        return
    _show(options, spec.name, submitted.job_id, submitted.paths, cluster, since, submitted.cluster)


def _gpus(options: dict[str, Any], cluster: str) -> int | None:
    """Returns the GPUs per node that the job requests through any sbatch option. The last option wins."""
    if cluster == "local":
        return options["gpus_per_node"]  # type: ignore[no-any-return]
    nodes = (options["replicas"] or 1) * options["nodes_per_replica"] + options["spares"]
    site = config.settings(os.environ, Path.cwd()).get_list("sbatch_args")
    more = sbatch_lines.parse_options(arg for option in (*site, *options["sbatch_args"]) for arg in option.split())
    requested = sbatch_lines.gpus_per_node({"nodes": str(nodes), **more})
    if was_typed("gpus_per_node") or requested is None:
        return options["gpus_per_node"]  # type: ignore[no-any-return]
    options["gpus_per_node"] = None  # drop the setting, or sbatch would add both requests
    return requested


def _existing_log_size(run_dir: str | None) -> int:
    """Returns the size of the event log that earlier jobs wrote in this run folder."""
    return log_size(RunPaths(run_dir).events) if run_dir and "%j" not in run_dir else 0


def _submit_script(script: Script, options: dict[str, Any]) -> None:
    """Submits the user's sbatch script and follows its run."""
    _cluster("slurm", options["dry_run"])
    request, run_dir, nodes = build_submission(script, options)
    check_allowed(options["sbatch_args"], config.settings(os.environ, Path.cwd()).get_list("allowed_sbatch_args"))
    if options["dry_run"]:
        for name, value in request.variables.items():
            click.echo(f"{name}={shlex.quote(value)} \\")
        click.echo(shlex.join(request.argv()))
        return
    if not options["local_run_dir"]:
        slurm_job.check_shared(Path(run_dir), nodes)

    def link(number: int, first: str, after: tuple[str, ...]) -> SubmittedJob:
        return submit_script(as_chain_link(request, number, run_dir.replace("%j", first), after) if number else request)

    since = _existing_log_size(run_dir)
    with reserve_run_folder(run_dir):
        links = submit_chain(options["chain"], link)
    first = links[0]
    if "%j" in run_dir and "array" in scripts.options_with(script, request.options):
        _show_array(options, script.name, first.job_id, run_dir)
        return
    paths = RunPaths(run_dir.replace("%j", first.job_id))
    with after_submission(links):
        paths.create()
        write_json(paths.submitted, {"job_id": first.job_id, "name": script.name})
        record_chain(paths, links)
    _show(options, script.name, first.job_id, paths, "slurm", since, first.cluster)


def _show_array(options: dict[str, Any], name: str, job_id: str, run_dir: str) -> None:
    """Prints how to find the runs of a job array. Each task is a separate run, so none is followed."""
    if options["parsable"]:
        click.echo(job_id)
        return
    click.echo(f"submitted {name} as job {job_id}, an array: each of its tasks is a run of its own", err=True)
    click.echo(f"run folders: {run_dir.replace('%j', '<number of the job>')}", err=True)
    click.echo(f"`slurm-ft list` shows them, and `slurm-ft status {job_id}_N --follow` that of task N", err=True)


def _show(
    options: dict[str, Any], name: str, job_id: str, paths: RunPaths, cluster: str, since: int, slurm_cluster: str
) -> None:
    """Prints the job ID and follows the run, unless --no-wait or --parsable is set."""
    if options["parsable"]:
        click.echo(job_id)
        return
    click.echo(f"submitted {name} as {'job ' if cluster == 'slurm' else ''}{job_id}", err=True)
    click.echo(f"run folder: {paths.root}", err=True)
    if options["no_wait"]:
        return
    code = follow_run(paths, job_id, cluster, slurm_cluster, since, options["verbose"])
    if 0 < code < 128 and cluster == "slurm":  # a setup line may have failed without ending the script
        for log in SlurmClient(cluster=slurm_cluster).log_files(job_id)[-1:]:
            click.echo(f"job log: {log}", err=True)
    sys.exit(code)


def _cluster(choice: str, dry_run: bool) -> str:
    """Resolves --cluster to "slurm" or "local". A dry run does not need sbatch."""
    if choice == "local" or dry_run or shutil.which("sbatch"):
        return "local" if choice == "local" else "slurm"
    raise UsageError(
        "there is no Slurm here (no sbatch on the PATH)",
        "load your site's Slurm module, or run on this machine with `--cluster local`",
    )


def _reset_slurm_settings(options: dict[str, Any]) -> None:
    """Resets defaults from site settings, which describe Slurm nodes and not this machine."""
    context = click.get_current_context()
    for name, default in (("gpus_per_node", None), ("spares", 0)):
        if context.get_parameter_source(name) is ParameterSource.DEFAULT_MAP:
            options[name] = default


def _submit_local(options: dict[str, Any], spec: RunSpec) -> Submitted | None:
    check_program(spec.replica, sys.executable)
    check_launcher(spec.replica)
    check_titan(spec.replica, spec.replicas)
    if options["tail"]:
        raise UsageError("--tail needs a job log, which local runs do not have", "use `slurm-ft logs 0/0 -f`")
    announce(spec, Path(options["runs"]), options["run_dir"])
    pending = local_run.new_submission(spec, Path(options["runs"]), options["run_dir"])
    if options["dry_run"]:
        click.echo(run.dry_run(pending.paths, spec, local_placement(spec, pending.job_id)))
        return None
    return local_run.start(spec, pending)


def _submit_slurm(options: dict[str, Any], spec: RunSpec) -> Submitted | None:
    check_image(spec.replica.image)
    check_titan(spec.replica, spec.replicas)
    if options["chain"] > 1:  # the next job in the chain resumes the run
        spec = replace(spec, policy=replace(spec.policy, requeue=False))

    named = {arg: options[name] for name, arg in SBATCH.items()}
    short = short_limit_warning(options["time_limit"], warning_seconds(spec.policy))
    if short:
        click.echo(f"warning: {short}", err=True)
    settings = config.settings(os.environ, Path.cwd())
    runs, extra, setup = Path(options["runs"]), options["sbatch_args"], options["setup"]
    request = replace(
        prepare(spec, runs, options["run_dir"], named, extra, setup, settings),
        tail=options["tail"],
        verbose=options["verbose"],
    )
    announce(spec, runs, options["run_dir"])
    if options["dry_run"]:
        click.echo(f"# sbatch {request.folder}/submission_file_<id>.sh")
        click.echo(slurm_job.render(request, slurm_job.batch_command(request.folder)), nl=False)
        return None
    return submit_run(request, options["local_run_dir"], options["chain"])


def follow_run(paths: RunPaths, job_id: str, cluster: str, slurm_cluster: str = "", since: int = 0, verbose: bool = False) -> int:
    """Follows the run and returns its exit code. Events before byte offset `since` belong to earlier jobs."""
    gone: Callable[[], bool] = _watch(paths, job_id, slurm_cluster) if cluster == "slurm" else liveness.AbandonedCheck(paths)
    terminal = sys.stderr.isatty() and sys.stdin.isatty()
    history: int | None = None
    while True:
        try:
            since = _await_start(paths, since, gone) if since else 0
            code = follow(paths, sys.stdout, sys.stdout.isatty(), gone, history=history, since=since, verbose=verbose)
            next_job = _next_job(paths, job_id, code, slurm_cluster, since) if cluster == "slurm" else ""
        except KeyboardInterrupt:
            history = 0  # what was shown is not shown again
            answer = click.prompt("\nstop the run, leave it running, or keep watching?", default="leave", err=True,
                                  type=click.Choice(["stop", "leave", "watch"])) if terminal else "leave"  # fmt: skip
            if answer == "watch":
                continue
            if answer == "stop":
                control.stop(paths)
                continue
            click.echo(f"{DETACHED}; reattach with `slurm-ft status {paths.root} --follow`", err=True)
            return 128 + signal.SIGINT
        if next_job:
            job_id, history, gone = next_job, 0, _watch(paths, next_job, slurm_cluster)
            continue
        if code is None:
            raise diagnose(paths, job_id, since, SlurmClient(cluster=slurm_cluster) if cluster == "slurm" else None)
        for line in exit_summary(paths, code):
            click.echo(line, err=True)
        return code


def _await_start(paths: RunPaths, since: int, gone: Callable[[], bool]) -> int:
    """Returns where the new job's events begin, or the end of the log if the job is gone without any."""
    while (start := liveness.session_start(paths, since)) is None:
        end = log_size(paths.events)
        if gone():
            return liveness.session_start(paths, since) or end
        time.sleep(POLL_SECONDS)
    return start


def _watch(paths: RunPaths, job_id: str, slurm_cluster: str) -> JobWatch:
    return JobWatch(paths, job_id, partial(click.echo, err=True), cluster=slurm_cluster)


def _next_job(paths: RunPaths, job_id: str, code: int | None, slurm_cluster: str, since: int) -> str:
    """Returns the ID of the job that continues the run, or ''. `code` is None if this job recorded no exit code."""
    if code is None:  # the next job in a chain starts regardless of how this one ended
        link = next(iter(requeue.links_after(paths, job_id)), "")
        if link:
            click.echo(diagnose(paths, job_id, since, SlurmClient(cluster=slurm_cluster)).message, err=True)
            click.echo(requeue.describe_continuation(link, job_id), err=True)
        return link
    if code != EXIT_TRY_AGAIN:
        return ""
    # The next job may have started before this one's end was noticed; then the exit code is that job's.
    ended = runs.read(paths, time.time()).snapshot.job_id or job_id
    continuation = wait_for_next_job(paths, ended, lambda: False)
    if continuation is None:
        return ""
    next_job, message = continuation
    click.echo(message, err=True)
    if wait_for_resume(paths, _watch(paths, next_job, slurm_cluster)):
        return next_job
    diagnose(paths, next_job, log_size(paths.events), SlurmClient(cluster=slurm_cluster)).show()
    return ""
