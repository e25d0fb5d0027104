"""The `slurm-ft status` command."""

from __future__ import annotations

import sys
import time

import click

from slurm_ft.cli import common
from slurm_ft.observe import liveness, runs, status, story, text, training
from slurm_ft.observe.jobs import describe_job
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.live import follow
from slurm_ft.run_folder.paths import RunPaths

HISTORY = 10


@common.command(
    "status", examples=("slurm-ft status", "slurm-ft status titan-4711 1,3,5-8 --format REPLICA,STATE,STEP --noheader")
)
@common.run_argument
@click.argument("replicas", required=False, metavar="[REPLICAS]")
@click.option("-f", "--follow", "following", is_flag=True, help="Print events until the run ends.")
@click.option("--verbose", "-v", is_flag=True, help="With --follow, also print routine events, such as rank exits.")
@click.option("--format", "columns", metavar="COL,...",
              help="Columns to show; +COL,... adds LOSS_STEP, TOKENS, PHASE, QUORUM or TIME.")  # fmt: skip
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
    if following:
        ctx.exit(_follow(paths, verbose))
    _print(paths, replicas, columns, noheader, as_json)


def _print(paths: RunPaths, replicas: str | None, columns: str | None, noheader: bool, as_json: bool) -> None:
    now = time.time()
    reading = runs.read(paths, now)
    alive = liveness.is_alive(paths, reading.status, now)
    common.warn(*reading.warnings, liveness.stale_warning(paths, reading.status, now, alive))
    run_status = status.select(reading.status, replicas)
    if noheader and not as_json:  # for scripts, which need the same columns for every run
        for line in status.table(run_status.replicas, now, text.pick(status.COLUMNS, columns), header=False):
            click.echo(line)
        return
    ledger = ledger_of(paths)
    summary = training.summarize(ledger, reading.status, alive)
    if as_json:
        details = {"training": training.to_json(summary), "last_failure": story.last_failure_json(ledger)}
        common.print_json(status.to_json(run_status, now, alive, str(paths.root)) | details)
        return
    shown = text.pick(status.COLUMNS, columns) if columns else status.columns_for(reading.status, status.COLUMNS)
    table = status.table(run_status.replicas, now, shown)
    top = status.headline(reading.status, now, alive)
    click.echo(text.paint(top, status.color(run_status.state(alive)), common.use_color()))
    if queue := "" if run_status.started is not None else describe_job(paths, run_status):
        click.echo(f"the run has not started: {queue}")
    lines = [*training.lines(summary), *story.outcome_lines(reading.status, ledger), *story.last_failure_lines(ledger)]
    for line in (*lines, *status.note_lines(reading.status), *table):
        click.echo(line)


def _follow(paths: RunPaths, verbose: bool) -> int:
    """Follows the run and returns its exit code, or 1 if its controller died."""
    policy, _ = runs.policy_of(paths)
    code = follow(
        paths,
        sys.stdout,
        sys.stdout.isatty(),
        liveness.AbandonedCheck(paths),
        history=HISTORY,
        policy=policy,
        verbose=verbose,
    )
    if code is None:
        common.print_message(f"the run in `{paths.root}` has no live controller and did not end cleanly")
        return 1
    return code
