"""`slurm-ft submit`: one Slurm job for the whole run, or the same on this machine.

`submission` says what `slurm-ft submit SCRIPT` asks of sbatch, and of the `slurm-ft run` in the script. It calls no
Slurm.
"""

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
"""Our options that are one of sbatch's."""
OTHER_WORDS = {
    "gpus-per-node": {"gres", "gpus", "gpus-per-task", "gpus-per-socket", "tres-per-task"},
    "mem": {"mem-per-cpu", "mem-per-gpu"},
    "cpus-per-task": {"cpus-per-gpu"},
}
"""Other options by which a script asks for the same: a setting is not laid over them."""
EXTENT = {"replicas", "nodes_per_replica", "spares"}


def submission(script: Script, options: dict[str, Any]) -> tuple[Submission, str, int]:
    """The sbatch call, the run folder (`%j` stands for the job's id), and the number of nodes.

    Raises UsageError for lines that `slurm-ft run` would not understand, or that ask for too few nodes.
    """
    context = click.get_current_context()
    script = replace(script, options={**script.options, **sbatch_lines.options_from_environ(os.environ)})
    if options["setup"]:
        raise UsageError("--setup goes into a script that slurm-ft writes", f"put the line into {script.path}")
    typed = {item.name for item in context.command.params if item.name and was_typed(item.name)}
    words = [
        word for item in run.run_command.params if item.name in typed for word in _words(item, options[item.name or ""])
    ]
    lines = run.given(script.run_args, f"{script.path}, # SLURM_FT lines")
    own, program = _own_run(script)
    chosen = lines | own | {name: options[name] for name in typed}
    run_dir = _run_dir(script, options, chosen)
    nodes = _nodes(script, chosen, bool(typed & EXTENT))
    asked = {}
    for name, word in SBATCH.items():
        by_script = not script.options.keys().isdisjoint({word} | OTHER_WORDS.get(word, set()))
        if options[name] not in (None, "") and (name in typed or not by_script):
            asked[word] = options[name]
    asked |= {} if "job-name" in script.options else {"job-name": script.path.name}  # as sbatch would call it
    if nodes and ("nodes" not in script.options or typed & EXTENT):
        asked["nodes"] = nodes
    uneven = sbatch_lines.uneven_gpus({**script.options, **{name: str(value) for name, value in asked.items()}})
    if uneven:
        raise UsageError(f"{script.path}: {uneven}, and each has as many ranks", "write #SBATCH --gpus-per-node=N")
    named = [f"--{name}={value}" for name, value in asked.items()]
    warning = warning_seconds(Policy(save_within=chosen.get("save_within") or Policy().save_within))
    asked_here = (*named, *options["sbatch_args"])
    arguments = (*missing_options(script, warning), *asked_here)
    late = late_signal_warning(script, options["sbatch_args"], warning)
    short = short_limit_warning(*limit_and_warning(script, arguments, warning))
    script_here = replace(script, options=scripts.options_with(script, asked_here))
    launch = check_launch(script_here)
    ranks = chosen.get("ranks_per_node", sbatch_lines.gpus_per_node(script_here.options))
    if program and ranks:
        check_launcher(ReplicaSpec(program, chosen.get("nodes_per_replica") or 1, ranks))
        _check_titan_in_script(program, options["command"][1:], ranks, chosen)
    for trouble in filter(None, (*script_warnings(script), launch, late, short)):
        click.echo(f"warning: {trouble}", err=True)
    only_run = len(re.findall(r"^[^#\n]*slurm-ft\s+run\b", script.text, re.MULTILINE)) == 1
    _check_resume(run_dir, program if only_run else (), bool(chosen.get("force_resume")))
    words.append(f"--run-dir={run_dir}")
    request = Submission(script, arguments, tuple(options["command"][1:]), tuple(words), warning=warning)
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


def _check_titan_in_script(program: Sequence[str], passed: Sequence[str], ranks: int, chosen: dict[str, Any]) -> None:
    """Check a script's `titan` command, unless the shell computes a part of it. `passed` are the script's arguments."""
    words = tuple(item for word in program for item in (passed if word == "$@" else [word]))
    nodes = chosen.get("nodes_per_replica", 1)
    if nodes and "image" not in chosen and all(shlex.quote(word) == word for word in words):
        check_titan(ReplicaSpec(words, nodes, ranks), chosen.get("replicas") or 1)


def _own_run(script: Script) -> tuple[dict[str, Any], tuple[str, ...]]:
    """The options that the script's own `slurm-ft run` has, None for those that the shell works out, and its program.

    Raises UsageError for options that it would not understand.
    """
    found = launch_line.own_run(script.text)
    if found is None:
        return {}, ()
    number, words, program = found
    names = {word: item.name for item in run.run_command.params for word in item.opts}
    known: list[str] = []
    unknown: dict[str, Any] = {}
    for word in words:
        option = word if word.startswith("-") else known.pop() if known and "$" in word else ""
        if "$" in word or "`" in word:
            unknown[names.get(option.partition("=")[0]) or ""] = None
        else:
            known.append(word)
    given = run.given(shlex.split(" ".join(known)), f"{script.path}, line {number}")
    return given | unknown, tuple(word.strip("\"'") for word in program)


def _words(item: click.Parameter, value: Any) -> list[str]:
    """An option as it was typed; those that the job needs no word of are left out."""
    if not isinstance(item, click.Option) or item.name in ("cluster", "dry_run", "run_dir", "runs"):
        return []
    if item.is_flag:
        return [item.opts[0]] if value else list(item.secondary_opts[:1])
    values = value if item.multiple else [value]
    return [f"{item.opts[0]}={one}" for one in values]


def _run_dir(script: Script, options: dict[str, Any], chosen: dict[str, Any]) -> str:
    if chosen.get("run_dir"):
        return str(Path(chosen["run_dir"]).absolute())
    runs = Path(chosen.get("runs") or options["runs"]).absolute()
    return f"{runs}/{chosen.get('name') or folder_name(script.name)}-%j"


def _nodes(script: Script, chosen: dict[str, Any], typed: bool) -> int:
    """The nodes that the run needs, or those of the script where nothing says how many replicas there are."""
    asked = script.options.get("nodes", "")
    fewest = re.match(r"\d+(?![\dkm])", asked)  # of `2-4` the job may get 2
    number = int(fewest[0]) if fewest else 0
    known = all(chosen[name] is not None for name in EXTENT & chosen.keys())
    if not known or not chosen.get("replicas") or chosen.get("cluster") == "local":
        return number
    needed: int = chosen["replicas"] * chosen.get("nodes_per_replica", 1) + chosen.get("spares", 0)
    if number and needed > number and not typed:
        raise UsageError(
            f"{script.path} asks Slurm for {asked} nodes, and its replicas need {needed}",
            f"nodes = replicas x nodes-per-replica + spares: write #SBATCH --nodes={needed}",
        )
    return needed if typed else max(number, needed)


EPILOG = """\b
Examples:
  slurm-ft submit --replicas 16 --gpus-per-node 8 --time 8:00:00 -- python train.py
  slurm-ft submit --cluster local --replicas 4 --min-replicas 2 -- titan --steps 60
  slurm-ft submit --cluster kubernetes --image IMAGE --volume runs:/runs --replicas 4 -- python train.py
"""

DETACHED = "left the run to itself"


class SubmitCommand(Configured):
    keys = tuple(key.name for key in config.KEYS if key.kind != "texts")


@click.command(cls=SubmitCommand, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--cluster", type=click.Choice(["auto", "slurm", "local", "kubernetes"]), default="auto",
              show_default=True, help="auto is Slurm, and an error where there is no sbatch.")  # fmt: skip
@spec_options
@click.option("--time", "time_limit", help="The job's time limit, as sbatch takes it.")
@click.option("--partition", "-p", help="Slurm's partition.")
@click.option("--account", "-A", help="Slurm's account.")
@click.option("--qos", help="Slurm's quality of service.")
@click.option("--gpus-per-node", type=int, help="GPUs on each host.")
@click.option("--cpus-per-node", type=int, help="CPUs on each host.")
@click.option("--mem", help="Memory on each host, as sbatch takes it.")
@click.option("--sbatch-arg", "sbatch_args", multiple=True, metavar="--OPTION=VALUE",
              help="Any other option of sbatch's; repeatable.")  # fmt: skip
@click.option("--setup", multiple=True, metavar="LINE", help="A shell line to run in the job first; repeatable.")
@click.option("--local-run-dir", is_flag=True, help="The run folder is shared although its place looks local.")
@click.option(
    "--chain", type=click.IntRange(1), default=1, show_default=True, metavar="N",
    help="N jobs; each goes on where the time limit has ended the one before.",
)  # fmt: skip
@kubernetes_options
@click.option("--no-wait", is_flag=True, help="Return when it is submitted.")
@click.option("--parsable", is_flag=True, help="Print only the job's id; implies --no-wait.")
def submit_command(**options: Any) -> None:
    """Submit COMMAND as one job of replicas x nodes-per-replica + spares nodes, and show how it gets on.

    COMMAND may be an sbatch script with `slurm-ft run` in it; options of this command win over its lines.

    Without --no-wait the exit code is the run's. Ctrl-C leaves the run alone; on a terminal it asks first.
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
        _without_settings_for_slurm(options)
    given = (options["ranks_per_node"], _gpus(options, cluster), 1)
    ranks = next(number for number in given if number is not None)
    replicas = 1 if options["replicas"] is None else options["replicas"]
    spec = make_spec(options, cluster, replicas, ranks)
    submit = _submit_local if cluster == "local" else _submit_slurm
    since = _written(options["run_dir"])
    submitted = submit(options, spec)
    if submitted is None:
        return
    _show(options, spec.name, submitted.job_id, submitted.paths, cluster, since, submitted.cluster)


def _gpus(options: dict[str, Any], cluster: str) -> int | None:
    """The GPUs that the job asks for on each host, by whatever option of sbatch's; the last one counts."""
    if cluster == "local":
        return options["gpus_per_node"]  # type: ignore[no-any-return]
    nodes = (options["replicas"] or 1) * options["nodes_per_replica"] + options["spares"]
    site = config.settings(os.environ, Path.cwd()).get_list("sbatch_args")
    more = sbatch_lines.parse_options(word for option in (*site, *options["sbatch_args"]) for word in option.split())
    asked = sbatch_lines.gpus_per_node({"nodes": str(nodes), **more})
    if was_typed("gpus_per_node") or asked is None:
        return options["gpus_per_node"]  # type: ignore[no-any-return]
    options["gpus_per_node"] = None  # a setting, which sbatch would add to what was asked for
    return asked


def _written(run_dir: str | None) -> int:
    """How much of the log in this run folder is of earlier sessions."""
    return log_size(RunPaths(run_dir).events) if run_dir and "%j" not in run_dir else 0


def _submit_script(script: Script, options: dict[str, Any]) -> None:
    """Submit the user's own script, and show its run as one of ours."""
    _cluster("slurm", options["dry_run"])
    request, run_dir, nodes = submission(script, options)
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

    since = _written(run_dir)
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
    """Each task of an array is a run of its own, and begins when Slurm lets it: nobody waits here for one of them."""
    if options["parsable"]:
        click.echo(job_id)
        return
    click.echo(f"submitted {name} as job {job_id}, an array: each of its tasks is a run of its own", err=True)
    click.echo(f"run folders: {run_dir.replace('%j', '<number of the job>')}", err=True)
    click.echo(f"`slurm-ft list` shows them, and `slurm-ft status {job_id}_N --follow` that of task N", err=True)


def _show(
    options: dict[str, Any], name: str, job_id: str, paths: RunPaths, cluster: str, since: int, where: str
) -> None:
    """Say what was submitted, and wait for its end unless that is not wanted. `where` is Slurm's name of the cluster
    on a site with several."""
    if options["parsable"]:
        click.echo(job_id)
        return
    click.echo(f"submitted {name} as {'job ' if cluster == 'slurm' else ''}{job_id}", err=True)
    click.echo(f"run folder: {paths.root}", err=True)
    if options["no_wait"]:
        return
    code = _wait(paths, job_id, cluster, where, since, options["verbose"])
    if 0 < code < 128 and cluster == "slurm":  # a setup line may have failed without ending the script
        for log in SlurmClient(cluster=where).log_files(job_id)[-1:]:
            click.echo(f"job log: {log}", err=True)
    sys.exit(code)


def _cluster(choice: str, dry_run: bool) -> str:
    """Where to run. A dry run needs no Slurm."""
    if choice == "local" or dry_run or shutil.which("sbatch"):
        return "local" if choice == "local" else "slurm"
    raise UsageError(
        "there is no Slurm here (no sbatch on the PATH)",
        "load your site's Slurm module, or run on this machine with `--cluster local`",
    )


def _without_settings_for_slurm(options: dict[str, Any]) -> None:
    """What a site set for its hosts says nothing about this machine."""
    context = click.get_current_context()
    for name, default in (("gpus_per_node", None), ("spares", 0)):
        if context.get_parameter_source(name) is ParameterSource.DEFAULT_MAP:
            options[name] = default


def _submit_local(options: dict[str, Any], spec: RunSpec) -> Submitted | None:
    check_program(spec.replica, sys.executable)
    check_launcher(spec.replica)
    check_titan(spec.replica, spec.replicas)
    if options["tail"]:
        raise UsageError("--tail writes into the log of a job, and here is none", "`slurm-ft logs 0/0 -f` shows it")
    announce(spec, Path(options["runs"]), options["run_dir"])
    place = local_run.new_submission(spec, Path(options["runs"]), options["run_dir"])
    if options["dry_run"]:
        click.echo(run.dry_run(place.paths, spec, local_placement(spec, place.job_id)))
        return None
    return local_run.start(spec, place)


def _submit_slurm(options: dict[str, Any], spec: RunSpec) -> Submitted | None:
    check_image(spec.replica.image)
    check_titan(spec.replica, spec.replicas)
    if options["chain"] > 1:  # the next link goes on, not the same job
        spec = replace(spec, policy=replace(spec.policy, requeue=False))

    named = {word: options[name] for name, word in SBATCH.items()}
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


def _wait(paths: RunPaths, job_id: str, cluster: str, where: str = "", since: int = 0, verbose: bool = False) -> int:
    """Show the run until it ends; gives its exit code. What stands before the byte `since` of its log is not its."""
    gone: Callable[[], bool] = _watch(paths, job_id, where) if cluster == "slurm" else liveness.AbandonedCheck(paths)
    terminal = sys.stderr.isatty() and sys.stdin.isatty()
    history: int | None = None
    while True:
        try:
            since = _await_start(paths, since, gone) if since else 0
            code = follow(paths, sys.stdout, sys.stdout.isatty(), gone, history=history, since=since, verbose=verbose)
            following = _following(paths, job_id, code, where, since) if cluster == "slurm" else ""
        except KeyboardInterrupt:
            history = 0  # what was shown is not shown again
            answer = click.prompt("\nstop the run, leave it alone, or watch on?", default="leave", err=True,
                                  type=click.Choice(["stop", "leave", "watch"])) if terminal else "leave"  # fmt: skip
            if answer == "watch":
                continue
            if answer == "stop":
                control.stop(paths)
                continue
            click.echo(f"{DETACHED}; come back with `slurm-ft status {paths.root} --follow`", err=True)
            return 128 + signal.SIGINT
        if following:
            job_id, history, gone = following, 0, _watch(paths, following, where)
            continue
        if code is None:
            raise diagnose(paths, job_id, since, SlurmClient(cluster=where) if cluster == "slurm" else None)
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


def _watch(paths: RunPaths, job_id: str, where: str) -> JobWatch:
    return JobWatch(paths, job_id, partial(click.echo, err=True), cluster=where)


def _following(paths: RunPaths, job_id: str, code: int | None, where: str, since: int) -> str:
    """The job to watch next when the run has left this one with this code, None without a last word; '' when it does
    not go on."""
    if code is None:  # the next link of a chain begins however this one has ended
        link = next(iter(requeue.links_after(paths, job_id)), "")
        if link:
            click.echo(diagnose(paths, job_id, since, SlurmClient(cluster=where)).message, err=True)
            click.echo(requeue.describe_continuation(link, job_id), err=True)
        return link
    if code != EXIT_TRY_AGAIN:
        return ""
    # The next link may have begun before this one was seen to be gone: then it was that one's session that ended.
    ended = runs.read(paths, time.time()).snapshot.job_id or job_id
    found = wait_for_next_job(paths, ended, lambda: False)
    if found is None:
        return ""
    following, words = found
    click.echo(words, err=True)
    if wait_for_resume(paths, _watch(paths, following, where)):
        return following
    diagnose(paths, following, log_size(paths.events), SlurmClient(cluster=where)).show()
    return ""
