"""The commands for before a run: `plan` says what to ask Slurm for, and `check` whether hosts are fit to train."""

from __future__ import annotations

import dataclasses
import os
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from slurm_ft import config, env
from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.health.checks import AREAS, COLLECTIVES
from slurm_ft.health.node import NodeRequirements

# --- `slurm-ft plan` -----------------------------------------------------------------------------------------------


TIMES = {"s": 1.0, "min": 60.0, "h": 3600.0, "d": 86_400.0}
SIZES = {"MB": 1e6, "GB": 1e9, "TB": 1e12}
SPEEDS = {f"{unit}/s": value for unit, value in SIZES.items()}


Callback = Callable[[click.Context, click.Parameter, str | None], float | None]


def _with_unit(units: Mapping[str, float]) -> Callback:
    """Returns a click callback that parses a positive number with one of `units`, such as 2000h."""

    def read(ctx: click.Context, param: click.Parameter, value: str | None) -> float | None:
        if value is None:
            return None
        match = re.fullmatch(r"(\d{1,12}(?:\.\d{1,9})?) ?([A-Za-z/]+)", value)
        unit = {name.lower(): factor for name, factor in units.items()}.get(match[2].lower()) if match else None
        if not match or not unit or not float(match[1]):
            hint = f"write a number above 0 with one of {', '.join(units)}"
            raise click.BadParameter(f"`{value}` is invalid; {hint}", ctx, param)
        return float(match[1]) * unit

    return read


TIME: Any = {"callback": _with_unit(TIMES), "metavar": "TIME"}
SIZE: Any = {"callback": _with_unit(SIZES), "metavar": "SIZE"}
SPEED: Any = {"callback": _with_unit(SPEEDS), "metavar": "SIZE/s"}


@common.command(
    "plan",
    examples=(
        "slurm-ft plan --hosts 512 --gpus-per-node 8 --mtbf-host 2000h --state 80GB --step 4s",
        "slurm-ft plan --from titan-4711 --time 21d",
    ),
)
@click.option("--from", "run", metavar="RUN", help="Use the node count, step time, failure rates and recovery times of RUN.")
@common.runs_option
@click.option("--hosts", type=click.IntRange(1, 100_000), metavar="N", help="Total number of nodes, including spare nodes.")
@click.option("--time", "seconds", **TIME, default="7d", show_default=True, help="Duration of the run.")
@click.option("--step", **TIME, help="Time per training step, such as 4s.")
@click.option("--state", **SIZE, help="Size of one replica's weights and optimizer state, such as 80GB.")
@click.option("--gpus-per-node", type=click.IntRange(1, 1024), metavar="N", help="GPUs per node.  [default: 8]")
@click.option("--gpu-memory", **SIZE, default="80GB", show_default=True, help="Memory per GPU.")
@click.option("--network", **SPEED, default="25GB/s", show_default=True, help="Network bandwidth per node.")
@click.option("--save-rate", **SPEED, default="2GB/s", show_default=True, help="Checkpoint write bandwidth per node.")
@click.option("--mtbf-host", **TIME, help="Mean time between failures of one node, over all causes.")
@click.option("--failures", type=click.Path(path_type=Path), metavar="FILE.toml",
              help="Failure rates by cause.  [default: published rates]")  # fmt: skip
@click.option("--restart", **TIME, help="Time that restarted ranks need to initialize the model and GPUs.")
@click.option("--reconnect", **TIME, help="Time to rebuild the process group when a replica leaves or rejoins.")
@click.option("--nodes-per-replica", "nodes", type=click.IntRange(1), metavar="N",
              help="Number of nodes per replica.  [default: chosen by the planner]")  # fmt: skip
@click.option("--spares", type=click.IntRange(0), metavar="N", help="Number of spare nodes.  [default: chosen by the planner]")
@click.option("--min-replicas", type=click.IntRange(1), metavar="N",
              help="Minimum number of replicas needed to train.  [default: 90 % of the replicas]")  # fmt: skip
@click.option("--sync-steps", type=click.IntRange(1), metavar="N",
              help="Training steps between synchronizations of the replicas.  [default: chosen by the planner]")  # fmt: skip
@click.option("--plot", type=click.Path(path_type=Path), metavar="FILE",
              help="Plot goodput against the number of spare nodes, as .png, .svg or .pdf.")  # fmt: skip
@common.json_option
def plan_command(run: str | None, runs_folder: str, plot: Path | None, as_json: bool, **options: Any) -> None:
    """Recommend the number of spare nodes and the checkpoint interval, and estimate goodput.

    Simulates random failures against the real recovery logic. docs/planning.md lists the assumptions.
    """
    from slurm_ft.plan import advice
    from slurm_ft.plan.figure import draw_plan
    from slurm_ft.plan.output import plan_lines, plan_to_json  # slow: imports the controller

    plan = advice.plan(_plan_inputs(run, runs_folder, options))
    if plot:
        draw_plan(plan, plot)
        common.say(f"wrote {plot}")
    if as_json:
        common.print_json(plan_to_json(plan))
        return
    for line in plan_lines(plan):
        click.echo(line)


def _plan_inputs(run: str | None, runs_folder: str, options: dict[str, Any]) -> Any:
    """Returns the PlanInputs for the options, taking missing values from the --from run."""
    from dataclasses import replace

    from slurm_ft.observe import runs
    from slurm_ft.plan import rates
    from slurm_ft.plan.advice import PlanInputs
    from slurm_ft.plan.simulate import Recovery

    table, mtbf = options.pop("failures"), options.pop("mtbf_host")
    times = {"start": options.pop("restart"), "connect": options.pop("reconnect")}
    given = {name: value for name, value in options.items() if value is not None}
    given["gpus"], given["memory"] = given.pop("gpus_per_node", None), given.pop("gpu_memory")
    recovery, measured_rates = Recovery(), None
    if run is not None:
        measured = rates.from_run(runs.find(run, runs_folder))
        spec, recovery, measured_rates = measured.spec, measured.recovery, measured.rates
        given["policy"] = spec.policy
        from_run = {"hosts": spec.hosts, "step": measured.step, "sync_steps": measured.sync_steps, "nodes": spec.replica.hosts}
        given = from_run | given
        given["gpus"] = given["gpus"] or spec.replica.ranks_per_host
    missing = [f"--{name}" for name in ("hosts", "step", "state") if name not in given and (name != "state" or not run)]
    if missing:
        hint = "for example `slurm-ft plan --hosts 512 --step 4s --state 80GB`, or --from RUN"
        raise UsageError(f"a plan needs {', '.join(missing)}", hint)
    failure_rates = rates.read_table(table) if table or measured_rates is None else measured_rates
    return PlanInputs(
        **{"state": None, **given, "gpus": given["gpus"] or 8},
        rates=failure_rates.with_mtbf(mtbf) if mtbf else failure_rates,
        recovery=replace(recovery, **{name: seconds for name, seconds in times.items() if seconds}),
    )


# --- `slurm-ft check` ----------------------------------------------------------------------------------------------


CHECK_TIMEOUT = 4.0
"""Timeout of one check in seconds."""
COLLECTIVES_TIMEOUT = 30.0
"""Timeout with --collectives. NCCL and RCCL take seconds to create a communicator."""


@common.command("check", examples=("slurm-ft check --node", "slurm-ft check --all --hosts      (in a job)"))
@click.option("--node", is_flag=True, help="Check GPUs, /dev/shm, resource limits and leftover processes. This is the default.")
@click.option("--network", is_flag=True, help="Check network interfaces, InfiniBand ports and the network plugin.")
@click.option("--storage", is_flag=True, help="Check the run folder and the scratch directory.")
@click.option("--native", is_flag=True, help="Check slurm-ft's native libraries.")
@click.option("--collectives", is_flag=True, help="Check the result and speed of an all-reduce across the node's GPUs.")
@click.option("--all", "all_areas", is_flag=True, help="Same as --node, --network and --storage.")
@click.option("--hosts", is_flag=True, help="Check every node of the current Slurm job and the connections between them.")
@click.option("--gpus", type=click.IntRange(0), metavar="N",
              help="Expected number of GPUs per node.  [default: from Slurm or the site settings]")  # fmt: skip
@click.option("--state", **SIZE, help="Check that keeper snapshots of SIZE (weights and optimizer state per node) fit in memory.")
@click.option("--copies", type=click.IntRange(1, 2), default=1, show_default=True, metavar="N",
              help="With --state: the run's --copies. 2 needs twice the memory.")  # fmt: skip
@click.option("--shared", metavar="DIR", help="Directory that all nodes must share.  [default: the run folder, or RUNS]")
@click.option("--timeout", "seconds", type=click.FloatRange(0.1), default=CHECK_TIMEOUT, show_default=True,
              metavar="SECONDS", help="Fail a check that takes longer than SECONDS.")  # fmt: skip
@click.option(
    "--verbose",
    "-v",
    is_flag=True,
    help="Print what the native libraries detect and, with --hosts, each node's state transport.",
)
@common.json_option
def check_command(seconds: float, verbose: bool, as_json: bool, **options: Any) -> None:
    """Run health checks on this node.

    Prints nothing and exits with code 0 if the node is healthy. Otherwise prints one `ERROR: ...` line per problem and
    exits with code 1.
    """
    areas = frozenset(AREAS if options["all_areas"] else (name for name in AREAS if options[name]))
    if not areas and not options["native"] and not options[COLLECTIVES]:
        areas = frozenset({"node"})
    if options[COLLECTIVES] and env.HURRY not in os.environ:
        areas |= {COLLECTIVES}
        seconds = seconds if common.was_typed("seconds") else COLLECTIVES_TIMEOUT
    requirements = _requirements(os.environ, config.settings(os.environ, Path.cwd()), options["gpus"], options["shared"])
    requirements = dataclasses.replace(requirements, state=options["state"] or 0.0, copies=options["copies"])
    value: dict[str, Any] = {"schema": 1}
    if options["hosts"]:
        faults, transports = _check_all_hosts(requirements, areas, seconds, verbose)
        value |= {"transport": transports} if transports else {}
        for host, transport in transports.items() if not as_json else ():
            click.echo(f"{host} {transport}")
    else:
        faults = _check_this_host(requirements, areas, seconds)
    if options["native"] or verbose:
        from slurm_ft import native

        report = native.report()
        value["native"] = dataclasses.asdict(report)
        faults += [{"host": "", "fault": fault} for fault in native.faults(report) if options["native"]]
        for line in report.lines() if verbose and not as_json else ():
            click.echo(line)
    if as_json:
        common.print_json(value | {"faults": faults})
    else:
        for item in faults:
            click.echo(f"ERROR: {item['host']}: {item['fault']}" if item["host"] else f"ERROR: {item['fault']}")
    sys.exit(1 if faults else 0)


def _requirements(
    surroundings: Mapping[str, str], settings: config.Settings, gpus: int | None, shared: str | None
) -> NodeRequirements:
    """Returns the node requirements. Options take precedence over the job's variables, then the site settings."""
    single = {name: item.value for name, item in settings.single.items()}
    if gpus is None:
        slurm_gpus = surroundings.get("SLURM_GPUS_ON_NODE", "")
        site = None if "SLURM_JOB_ID" in surroundings else single.get("gpus_per_node")
        gpus = int(slurm_gpus) if slurm_gpus.isdigit() else site
    scratch = config.expand_path(str(single.get("scratch", "")), surroundings)
    return NodeRequirements(
        gpus=gpus,
        environ=settings.variables() | dict(surroundings),
        shared=str(Path(shared or surroundings.get(env.RUN) or single["runs"]).absolute()),
        scratch=scratch,
    )


def _check_this_host(requirements: NodeRequirements, areas: frozenset[str], seconds: float) -> list[dict[str, str]]:
    from slurm_ft.health.checks import select_checks
    from slurm_ft.health.runner import run_checks

    return [{"host": "", "fault": fault} for fault in run_checks(select_checks(requirements, areas), seconds)]


def _check_all_hosts(
    requirements: NodeRequirements, areas: frozenset[str], seconds: float, transport: bool
) -> tuple[list[dict[str, str]], dict[str, str]]:
    from slurm_ft.health.hosts import check_hosts
    from slurm_ft.slurm.hostlist import expand

    if "SLURM_JOB_ID" not in os.environ or "SLURM_JOB_NODELIST" not in os.environ:
        raise UsageError("not inside a Slurm job", "use --hosts in an sbatch script or under salloc")
    faults, transports = check_hosts(expand(os.environ["SLURM_JOB_NODELIST"]), requirements, areas, seconds, transport)
    return [{"host": host, "fault": fault} for host, fault in faults], transports
