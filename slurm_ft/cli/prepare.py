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
    """Reads a number above 0 with one of these units, such as 2000h."""

    def read(ctx: click.Context, param: click.Parameter, value: str | None) -> float | None:
        if value is None:
            return None
        found = re.fullmatch(r"(\d{1,12}(?:\.\d{1,9})?) ?([A-Za-z/]+)", value)
        unit = {name.lower(): factor for name, factor in units.items()}.get(found[2].lower()) if found else None
        if not found or not unit or not float(found[1]):
            hint = f"write a number above 0 with one of {', '.join(units)}"
            raise click.BadParameter(f"`{value}` cannot be; {hint}", ctx, param)
        return float(found[1]) * unit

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
@click.option("--from", "run", metavar="RUN", help="Take hosts, pace, failures and recovery times from this run.")
@common.runs_option
@click.option("--hosts", type=click.IntRange(1, 100_000), metavar="N", help="All hosts of the allocation.")
@click.option("--time", "seconds", **TIME, default="7d", show_default=True, help="For how long.")
@click.option("--step", **TIME, help="What a training step takes.")
@click.option("--state", **SIZE, help="Weights and optimizer of one replica.")
@click.option("--gpus-per-node", type=click.IntRange(1, 1024), metavar="N", help="GPUs on each host.  [default: 8]")
@click.option("--gpu-memory", **SIZE, default="80GB", show_default=True, help="Of each GPU.")
@click.option("--network", **SPEED, default="25GB/s", show_default=True, help="From each host to others.")
@click.option("--save-rate", **SPEED, default="2GB/s", show_default=True, help="From each host to the file system.")
@click.option("--mtbf-host", **TIME, help="Mean time between failures of one host, of whatever cause.")
@click.option("--failures", type=click.Path(path_type=Path), metavar="FILE.toml",
              help="Your own table of failures by cause.  [default: published ones]")  # fmt: skip
@click.option("--restart", **TIME, help="From the start of ranks until they can train: model, GPUs.")
@click.option("--reconnect", **TIME, help="What all replicas take to connect anew when one leaves or returns.")
@click.option("--nodes-per-replica", "nodes", type=click.IntRange(1), metavar="N",
              help="Hosts of one replica.  [default: chosen]")  # fmt: skip
@click.option("--spares", type=click.IntRange(0), metavar="N", help="Hosts held back.  [default: chosen]")
@click.option("--min-replicas", type=click.IntRange(1), metavar="N",
              help="The fewest with which the training goes on.  [default: 90 % of them]")  # fmt: skip
@click.option("--sync-steps", type=click.IntRange(1), metavar="N",
              help="Steps between two synchronisations.  [default: chosen]")  # fmt: skip
@click.option("--plot", type=click.Path(path_type=Path), metavar="FILE",
              help="Draw what other numbers of spares would give: as .png, .svg or .pdf.")  # fmt: skip
@common.json_option
def plan_command(run: str | None, runs_folder: str, plot: Path | None, as_json: bool, **options: Any) -> None:
    """Say how many spares to ask for, how often to save, and what goodput to expect.

    Failures are drawn at random, and the decisions of a real run repair them. docs/planning.md says what is assumed.
    """
    from slurm_ft.plan import advice
    from slurm_ft.plan.figure import draw_plan
    from slurm_ft.plan.output import plan_lines, plan_to_json  # with the controller

    found = advice.plan(_wish(run, runs_folder, options))
    if plot:
        draw_plan(found, plot)
        common.say(f"wrote {plot}")
    if as_json:
        common.print_json(plan_to_json(found))
        return
    for line in plan_lines(found):
        click.echo(line)


def _wish(run: str | None, runs_folder: str, options: dict[str, Any]) -> Any:
    """What was asked for, with what a run tells in place of what was not."""
    from dataclasses import replace

    from slurm_ft.observe import runs
    from slurm_ft.plan import rates
    from slurm_ft.plan.advice import PlanInputs
    from slurm_ft.plan.simulate import Recovery

    table, mtbf = options.pop("failures"), options.pop("mtbf_host")
    times = {"start": options.pop("restart"), "connect": options.pop("reconnect")}
    given = {name: value for name, value in options.items() if value is not None}
    given["gpus"], given["memory"] = given.pop("gpus_per_node", None), given.pop("gpu_memory")
    recovery, known = Recovery(), None
    if run is not None:
        seen = rates.from_run(runs.find(run, runs_folder))
        spec, recovery, known = seen.spec, seen.recovery, seen.rates
        given["policy"] = spec.policy
        told = {"hosts": spec.hosts, "step": seen.step, "sync_steps": seen.sync_steps, "nodes": spec.replica.hosts}
        given = told | given
        given["gpus"] = given["gpus"] or spec.replica.ranks_per_host
    missing = [f"--{name}" for name in ("hosts", "step", "state") if name not in given and (name != "state" or not run)]
    if missing:
        hint = "as in `slurm-ft plan --hosts 512 --step 4s --state 80GB`, or --from RUN"
        raise UsageError(f"nothing can be planned without {', '.join(missing)}", hint)
    found = rates.read_table(table) if table or known is None else known
    return PlanInputs(
        **{"state": None, **given, "gpus": given["gpus"] or 8},
        rates=found.with_mtbf(mtbf) if mtbf else found,
        recovery=replace(recovery, **{name: seconds for name, seconds in times.items() if seconds}),
    )


# --- `slurm-ft check` ----------------------------------------------------------------------------------------------


SECONDS = 4.0
"""For a check to answer."""
TOGETHER_SECONDS = 30.0
"""For the GPUs to meet and to compute: NCCL and RCCL take seconds to set up a group."""


@common.command("check", examples=("slurm-ft check --node", "slurm-ft check --all --hosts      (in a job)"))
@click.option("--node", is_flag=True, help="GPUs, /dev/shm, limits, what is left over. The default.")
@click.option("--network", is_flag=True, help="Interfaces, InfiniBand ports, the network plugin.")
@click.option("--storage", is_flag=True, help="The run folder and the scratch folder.")
@click.option("--native", is_flag=True, help="The native libraries of slurm-ft.")
@click.option("--collectives", is_flag=True, help="An all-reduce over all GPUs of the host: is it right, and fast?")
@click.option("--all", "all_areas", is_flag=True, help="--node, --network and --storage.")
@click.option("--hosts", is_flag=True, help="On each host of the job around this shell, and between them.")
@click.option("--gpus", type=click.IntRange(0), metavar="N",
              help="The GPUs that a host must have.  [default: Slurm's number, or the site's]")  # fmt: skip
@click.option("--state", **SIZE, help="Weights and optimizers of a host's ranks: is there memory for snapshots?")
@click.option("--copies", type=click.IntRange(1, 2), default=1, show_default=True, metavar="N",
              help="As for `run`, where 2 needs twice the memory. With --state.")  # fmt: skip
@click.option("--shared", metavar="DIR", help="The folder that all hosts must share.  [default: the run's, or RUNS]")
@click.option("--timeout", "seconds", type=click.FloatRange(0.1), default=SECONDS, show_default=True,
              metavar="SECONDS", help="A check that has not answered by then is a fault.")  # fmt: skip
@click.option(
    "--verbose",
    "-v",
    is_flag=True,
    help="Print what the native libraries find, and with --hosts how a state travels between hosts.",
)
@common.json_option
def check_command(seconds: float, verbose: bool, as_json: bool, **options: Any) -> None:
    """Look whether this host is fit to train.

    Prints nothing and exits 0 when all is well, else one line `ERROR: ...` for each fault and exits 1.
    """
    areas = frozenset(AREAS if options["all_areas"] else (name for name in AREAS if options[name]))
    if not areas and not options["native"] and not options[COLLECTIVES]:
        areas = frozenset({"node"})
    if options[COLLECTIVES] and env.HURRY not in os.environ:
        areas |= {COLLECTIVES}
        seconds = seconds if common.was_typed("seconds") else TOGETHER_SECONDS
    wanted = _wanted(os.environ, config.settings(os.environ, Path.cwd()), options["gpus"], options["shared"])
    wanted = dataclasses.replace(wanted, state=options["state"] or 0.0, copies=options["copies"])
    value: dict[str, Any] = {"schema": 1}
    if options["hosts"]:
        faults, ways = _on_all_hosts(wanted, areas, seconds, verbose)
        value |= {"transport": ways} if ways else {}
        for host, way in ways.items() if not as_json else ():
            click.echo(f"{host} {way}")
    else:
        faults = _here(wanted, areas, seconds)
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


def _wanted(
    surroundings: Mapping[str, str], settings: config.Settings, gpus: int | None, shared: str | None
) -> NodeRequirements:
    """What a host is held against: options, then the job, then the site's settings. Pure."""
    single = {name: item.value for name, item in settings.single.items()}
    if gpus is None:
        found = surroundings.get("SLURM_GPUS_ON_NODE", "")
        site = None if "SLURM_JOB_ID" in surroundings else single.get("gpus_per_node")
        gpus = int(found) if found.isdigit() else site
    scratch = config.expand_path(str(single.get("scratch", "")), surroundings)
    return NodeRequirements(
        gpus=gpus,
        environ=settings.variables() | dict(surroundings),
        shared=str(Path(shared or surroundings.get(env.RUN) or single["runs"]).absolute()),
        scratch=scratch,
    )


def _here(wanted: NodeRequirements, areas: frozenset[str], seconds: float) -> list[dict[str, str]]:
    from slurm_ft.health.checks import select_checks
    from slurm_ft.health.runner import run_checks

    return [{"host": "", "fault": fault} for fault in run_checks(select_checks(wanted, areas), seconds)]


def _on_all_hosts(
    wanted: NodeRequirements, areas: frozenset[str], seconds: float, transport: bool
) -> tuple[list[dict[str, str]], dict[str, str]]:
    from slurm_ft.health.hosts import check_hosts
    from slurm_ft.slurm.hostlist import expand

    if "SLURM_JOB_ID" not in os.environ or "SLURM_JOB_NODELIST" not in os.environ:
        raise UsageError("there is no Slurm job around this shell", "use --hosts in an sbatch script or under salloc")
    found, ways = check_hosts(expand(os.environ["SLURM_JOB_NODELIST"]), wanted, areas, seconds, transport)
    return [{"host": host, "fault": fault} for host, fault in found], ways
