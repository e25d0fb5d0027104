"""The `slurm-ft explain` command."""

from __future__ import annotations

import time

import click

from slurm_ft.cli import common
from slurm_ft.observe import explain, liveness, runs, status, story
from slurm_ft.observe import policy as policy_view
from slurm_ft.observe.explain import unhealthy_node_lines
from slurm_ft.observe.jobs import describe_job, whole_run
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.rollbacks import pending_warning


@common.command("explain", examples=("slurm-ft explain", "slurm-ft explain titan-4711 2 --json"))
@common.run_argument
@click.argument("replicas", required=False, metavar="[REPLICA]")
@click.option("--policy", "with_policy", is_flag=True, help="Also show the restart budgets and timeouts of the run.")
@common.json_option
def explain_command(run: str | None, replicas: str | None, runs_folder: str, with_policy: bool, as_json: bool) -> None:
    """Explain what has happened to a run, what to do about it, and what happens next.

    Shows the first and the last failure with their tracebacks, and warns if two timeouts conflict.
    """
    run, replicas = runs.split_arguments(run, replicas, runs_folder)
    paths = runs.find(run, runs_folder)
    now = time.time()
    reading = runs.read(paths, now)
    ledger = ledger_of(paths)
    policy, warning = runs.policy_of(paths)
    whole = whole_run(paths, reading.status, ledger)
    may_lack_spec = whole.queued or whole.never_ran  # a script's job writes run.json when it starts
    common.warn(*reading.warnings, "" if may_lack_spec else warning, pending_warning(paths))
    run_status = status.select(whole, replicas)
    alive = liveness.is_alive(paths, whole, now)
    moment = run_status.t if alive is False and run_status.t is not None else now  # a dead run's clock stops
    explained = explain.explain(run_status, ledger, moment, policy, alive)
    used = policy_view.features_of_run(paths, ledger)
    if as_json:
        summary = status.to_json(run_status, now, alive, str(paths.root))
        details = {**explain.to_json(explained, ledger.state.lost), **policy_view.to_json(policy, ledger, used)}
        common.print_json(
            {
                "schema": summary["schema"],
                "run": summary["run"],
                **details,
                "last_failure": story.last_failure_json(ledger),
            }
        )
        return
    click.echo(status.headline(whole, now, alive))
    shown = explain.lines(explained, whole, ledger, alive, describe_job(paths, whole) or "")
    shown += unhealthy_node_lines(ledger.state.unhealthy_nodes, whole.cluster)
    shown += explain.lost_host_lines(ledger.state, run_status.ended is None and not ledger.state.is_mesh)
    if not ledger.state.is_mesh:  # it has no use for most of the options
        shown += ["", *policy_view.lines(policy, ledger, used)] if with_policy else []
        shown += policy_view.warning_lines(policy, ledger, used)
    for line in shown:
        click.echo(line)
