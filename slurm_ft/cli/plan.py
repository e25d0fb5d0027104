"""The `slurm-ft plan` command."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from slurm_ft.cli import common
from slurm_ft.cli.memory_options import memory_options
from slurm_ft.core.memory import COPY_BYTES, STATE_COPIES
from slurm_ft.errors import UsageError
from slurm_ft.settings.option_types import DURATION_WITH_UNIT, RATE, SIZE


@common.command(
    "plan",
    examples=(
        "slurm-ft plan --hosts 512 --gpus-per-node 8 --mtbf-host 2000h --state 80GB --step 4s",
        "slurm-ft plan --from titan-4711 --time 21d",
    ),
)
@click.option(
    "--from", "run", metavar="RUN", help="Use the node count, step time, failure rates and recovery times of RUN."
)
@common.runs_option
@click.option(
    "--hosts",
    "--nodes",
    "hosts",
    type=click.IntRange(1, 100_000),
    metavar="N",
    help="Total number of nodes, including spare nodes.",
)
@click.option(
    "--time", "seconds", type=DURATION_WITH_UNIT, default="7d", show_default=True, help="Duration of the run."
)
@click.option("--step", type=DURATION_WITH_UNIT, help="Time per training step, such as 4s.")
@click.option("--state", type=SIZE, help="Size of one replica's weights and optimizer state, such as 80GB.")
@click.option("--gpus-per-node", type=click.IntRange(1, 1024), metavar="N", help="GPUs per node.  [default: 8]")
@click.option("--gpu-memory", type=SIZE, default="80GB", show_default=True, help="Memory per GPU.")
@click.option("--host-memory", type=SIZE, help="Host memory per node.  [default: assumed to suffice]")
@memory_options
@click.option(
    "--sync-rate",
    type=RATE,
    help="Bandwidth per node for sync steps, in bytes (50GB/s) or bits (400Gb/s).  [default: 20GB/s per GPU]",
)
@click.option(
    "--heal-rate",
    type=RATE,
    help="Bandwidth per node for heals, which `slurm-ft check --hosts` measures.  "
    "[default: 3GB/s per GPU, at most --sync-rate]",
)
@click.option("--network", type=RATE, help="The default of both --sync-rate and --heal-rate.")
@click.option("--save-rate", type=RATE, default="2GB/s", show_default=True, help="Checkpoint write bandwidth per node.")
@click.option("--mtbf-host", type=DURATION_WITH_UNIT, help="Mean time between failures of one node, over all causes.")
@click.option("--failures", type=click.Path(path_type=Path), metavar="FILE.toml",
              help="Failure rates by cause.  [default: published rates]")  # fmt: skip
@click.option("--records", metavar="SINCE",
              help="Use the failure rates that `slurm-ft nodes --since SINCE` shows, such as 90d.")  # fmt: skip
@click.option(
    "--restart", type=DURATION_WITH_UNIT, help="Time that restarted ranks need to initialize the model and GPUs."
)
@click.option(
    "--reconnect", type=DURATION_WITH_UNIT, help="Time to rebuild the process group when a replica leaves or rejoins."
)
@click.option(
    "--step-price",
    type=DURATION_WITH_UNIT,
    help="What a step in per-step mode takes more than without slurm-ft. `slurm-ft check --training` measures it.  "
    "[default: 20ms]",
)
@click.option("--nodes-per-replica", "nodes", type=click.IntRange(1), metavar="N",
              help="Number of nodes per replica.  [default: chosen by the planner]")  # fmt: skip
@click.option(
    "--spares", type=click.IntRange(0), metavar="N", help="Number of spare nodes.  [default: chosen by the planner]"
)
@click.option("--min-replicas", type=click.IntRange(1), metavar="N",
              help="Minimum number of replicas needed to train.  [default: 90 %]")  # fmt: skip
@click.option("--sync-steps", type=click.IntRange(1), metavar="N",
              help="Training steps between replica synchronizations.  [default: chosen by the planner]")  # fmt: skip
@click.option("--plot", type=click.Path(path_type=Path), metavar="FILE",
              help="Plot goodput against the number of spare nodes, as .png, .svg or .pdf.")  # fmt: skip
@common.json_option
def plan_command(run: str | None, runs_folder: str, plot: Path | None, as_json: bool, **options: Any) -> None:
    """Recommend the number of spare nodes and the checkpoint interval, and estimate goodput and memory.

    Simulates random failures against the real recovery logic. `slurm-ft docs gpus assumptions` lists the assumptions.
    """
    from slurm_ft.plan import advice
    from slurm_ft.plan.figure import draw_plan
    from slurm_ft.plan.output import plan_lines, plan_to_json  # slow: imports the controller

    plan = advice.plan(_plan_inputs(run, runs_folder, options))
    common.warn(*plan.warnings)
    if plot:
        draw_plan(plan, plot)
        common.print_message(f"wrote {plot}")
    if as_json:
        common.print_json(plan_to_json(plan))
        return
    for line in plan_lines(plan):
        click.echo(line)


def _resolve_model(given: dict[str, Any]) -> None:
    """Derives the state size from --parameters and the sync interval from --mode. Raises UsageError."""
    if "parameters" in given:
        if "state" in given:
            raise UsageError("--parameters and --state both give the model's size", "remove one of them")
        given["state"] = given.pop("parameters") * STATE_COPIES * COPY_BYTES
    if given.get("mode") == "per-step" and given.setdefault("sync_steps", 1) != 1:
        raise UsageError("--mode per-step synchronizes at every training step", "remove --sync-steps")


def _plan_inputs(run: str | None, runs_folder: str, options: dict[str, Any]) -> Any:
    """Returns the PlanInputs for the options, taking missing values from the --from run."""
    from dataclasses import replace

    from slurm_ft.cli.nodes import read_records
    from slurm_ft.observe import runs
    from slurm_ft.plan import rates
    from slurm_ft.plan.advice import PlanInputs
    from slurm_ft.plan.simulate import RecoveryTimes

    table = options.pop("failures")
    since = options.pop("records")
    if table and since:
        raise UsageError("--failures and --records both give the failure rates", "remove one of them")
    mtbf = options.pop("mtbf_host")
    times = {"start": options.pop("restart"), "connect": options.pop("reconnect")}
    given = {name: value for name, value in options.items() if value is not None}
    given["gpus"], given["memory"] = given.pop("gpus_per_node", None), given.pop("gpu_memory")
    _resolve_model(given)
    recovery = RecoveryTimes()
    measured_rates = None
    if run is not None:
        measured = rates.from_run(runs.find(run, runs_folder))
        spec = measured.spec
        recovery = measured.recovery
        measured_rates = measured.rates
        given["policy"] = spec.policy
        from_run = {
            "hosts": spec.hosts,
            "step": measured.step,
            "sync_steps": measured.sync_steps,
            "nodes": spec.replica.hosts,
            "keeper": spec.replica.keeper,
            "copies": spec.replica.copies,
        }
        given = from_run | given
        given["gpus"] = given["gpus"] or spec.replica.ranks_per_host
    missing = [f"--{name}" for name in ("hosts", "step", "state") if name not in given and (name != "state" or not run)]
    if missing:
        hint = "for example `slurm-ft plan --hosts 512 --step 4s --state 80GB`, or --from RUN"
        raise UsageError(f"a plan needs {', '.join(missing)}", hint)
    if since:
        reading = read_records(since, None, runs_folder)
        measured_rates = rates.from_records(reading.summary, reading.source)
    failure_rates = rates.read_table(table) if table or measured_rates is None else measured_rates
    return PlanInputs(
        **{"state": None, **given, "gpus": given["gpus"] or 8},
        rates=failure_rates.with_mtbf(mtbf) if mtbf else failure_rates,
        recovery=replace(recovery, **{name: seconds for name, seconds in times.items() if seconds}),
    )
