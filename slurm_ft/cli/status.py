"""The `slurm-ft status` command."""

from __future__ import annotations

import os
import sys
import time

import click

from slurm_ft.cli import common
from slurm_ft.errors import EXIT_DONE, RunFailed
from slurm_ft.head.requeue import links_after
from slurm_ft.observe import liveness, runs, status, story, text, training
from slurm_ft.observe.desertion import DesertedCheck
from slurm_ft.observe.following import follow
from slurm_ft.observe.jobs import JobWatch, array_id_of, array_warning, describe_job, whole_run
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.rollbacks import pending_warning
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import cluster_of
from slurm_ft.submit.array_watch import ArrayWatch

HISTORY = 10
QUEUE_POLL_SECONDS = 1.0


@common.command(
    "status",
    examples=("slurm-ft status", "slurm-ft status titan-4711 1,3,5-8 --format REPLICA,STATE,TRAIN_STEP --noheader"),
)
@common.run_argument
@click.argument("replicas", required=False, metavar="[REPLICAS]")
@click.option("-f", "--follow", "following", is_flag=True, help="Print events until the run ends.")
@click.option("--verbose", "-v", is_flag=True, help="With --follow, also print routine events, such as rank exits.")
@click.option("--format", "columns", metavar="COL,...",
              help="Columns to show; +COL,... adds LOSS_STEP, TOKENS, PHASE, QUORUM, TIME or ROLE.")  # fmt: skip
@click.option("--noheader", is_flag=True, help="Omit the run summary and the column headers.")
@common.json_option
@click.pass_context
def status_command(
    ctx: click.Context,
    run: str | None,
    replicas: str | None,
    runs_folder: str,
    following: bool,
    verbose: bool,
    columns: str | None,
    noheader: bool,
    as_json: bool,
) -> None:
    """Show a run's progress, its last failure and its state.

    RUN is a run folder, run name, job ID or `last`. It defaults to $SLURM_FT_RUN, then $SLURM_JOB_ID, then the latest
    run. REPLICAS is a selector such as 2 or 1,3,5-8. With --follow, the command exits with the run's exit code.
    """
    run, replicas = runs.split_arguments(run, replicas, runs_folder)
    paths = runs.find(run, runs_folder)
    common.warn(array_warning(run, paths))
    if following:
        status.select(runs.read(paths, time.time()).status, replicas)  # an unknown job ID must not follow another run
        ctx.exit(_follow(paths, verbose))
    _print(paths, replicas, columns, noheader, as_json)


def _print(paths: RunPaths, replicas: str | None, columns: str | None, noheader: bool, as_json: bool) -> None:
    now = time.time()
    reading = runs.read(paths, now)
    alive = liveness.is_alive(paths, reading.status, now)
    common.warn(*reading.warnings, liveness.stale_warning(paths, reading.status, now, alive), pending_warning(paths))
    run_status = status.select(reading.status, replicas)
    if noheader and not as_json:  # for scripts, which need the same columns for every run
        for line in status.table(run_status.replicas, now, text.pick(status.COLUMNS, columns), header=False):
            click.echo(line)
        return
    ledger = ledger_of(paths)
    whole = whole_run(paths, reading.status, ledger)
    summary = training.summarize(ledger, whole, alive)
    if as_json:
        details = {"training": training.to_json(summary), "last_failure": story.last_failure_json(ledger)}
        common.print_json(status.to_json(status.select(whole, replicas), now, alive, str(paths.root)) | details)
        return
    shown = text.pick(status.COLUMNS, columns) if columns else status.columns_for(whole, status.COLUMNS)
    if columns or replicas:
        table = status.table(run_status.replicas, now, shown)
    else:  # while the run is queued, the states at the end of its last job would read as its own
        table = [] if whole.queued else status.table(status.shown_rows(whole, alive), now, shown)
        table += status.job_lines(whole)
    top = status.headline(whole, now, alive)
    click.echo(text.paint(top, status.color(status.shown_state(whole, alive)), common.use_color()))
    if job := describe_job(paths, whole):
        click.echo(f"the run has not started: {job}")
    lines = [
        *training.lines(summary),
        *story.outcome_lines(whole, ledger.end_reason),
        *story.last_failure_lines(ledger, whole.state(alive) == "DEAD"),
    ]
    protection = training.protection_lines(summary) if whole.ended != EXIT_DONE else []  # nothing is left to lose
    lines += status.note_lines(whole)
    lines += table
    if protection:
        lines += ["", *protection]
    for line in lines:
        click.echo(line)


def _await_submission(paths: RunPaths) -> int:
    """Waits for a newly submitted job to start the run. Returns where its events begin, or 0 without such a job."""
    current = whole_run(paths, runs.read(paths, time.time()).status, ledger_of(paths))
    if current.never_ran:
        raise RunFailed(f"run {paths.root.name} never started, and its job has ended", "submit it again")
    continuations = [current.job_id, *links_after(paths, current.job_id)] if current.started else []
    if current.queued is None or current.queued.job_id in continuations:
        return 0
    return _await_start(paths, current.queued.job_id, current.is_shared)


def _await_start(paths: RunPaths, job: str, is_shared: bool) -> int:
    """Returns where the events of a queued job begin, once it starts the run. Raises RunFailed if it never does."""
    watch = ArrayWatch if is_shared else JobWatch
    gone = watch(paths, job, common.print_message, cluster=cluster_of(os.environ))
    while True:
        has_ended = gone()
        current = runs.read(paths, time.time()).status
        array = array_id_of(paths, current.job_id).partition("_")[0]
        is_local = current.cluster == "local"
        may_be_this_job = is_local or job in (current.job_id, array)  # a local run has an ID of its own
        if current.started and may_be_this_job:
            start = liveness.session_start(paths, 0, job if is_local else current.job_id)
            if start is not None:
                return start
        if has_ended:
            raise RunFailed(f"job {job} has ended without starting the run", "unless it was cancelled, see its log")
        time.sleep(QUEUE_POLL_SECONDS)


def _follow(paths: RunPaths, verbose: bool) -> int:
    """Follows the run and returns its exit code, or 1 if its controller died."""
    since = _await_submission(paths)
    policy, _ = runs.policy_of(paths)
    code = follow(
        paths,
        sys.stdout,
        sys.stdout.isatty(),
        DesertedCheck(paths),
        history=HISTORY,
        policy=policy,
        since=since,
        verbose=verbose,
        awaits_tasks=True,
    )
    whole = whole_run(paths, runs.read(paths, time.time()).status, ledger_of(paths))
    if whole.queued or whole.missed or whole.is_deserted:
        common.print_message("; ".join(status.describe_next_jobs(whole)))
    if code is None:
        common.print_message(f"the run in `{paths.root}` has no live controller and did not end cleanly")
        return 1
    return code
