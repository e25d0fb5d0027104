"""The `slurm-ft check` command."""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from slurm_ft import env
from slurm_ft.cli import common
from slurm_ft.cli.memory_options import memory_options
from slurm_ft.core.memory import MemoryWorkload, gigabytes
from slurm_ft.core.spec import CONTAINER_RUNTIMES
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.health import software
from slurm_ft.health.checks import AREAS, COLLECTIVES
from slurm_ft.health.heals.report import HealReport
from slurm_ft.health.node import NodeRequirements
from slurm_ft.node.gpu_visibility import unset_duplicate_masks
from slurm_ft.node.gpus import all_gpus
from slurm_ft.settings import config
from slurm_ft.settings.option_types import POSITIVE_DURATION, SIZE
from slurm_ft.training_check import PART_NAMES

CHECK_TIMEOUT = 4.0
"""Timeout of one check in seconds."""
SECOND_TRY_EXTRA = 10.0
"""More seconds for a run's health check that has just timed out (launch/health_check.py)."""
COLLECTIVES_TIMEOUT = 30.0
"""Timeout with --collectives. NCCL and RCCL take seconds to create a communicator."""
HEAL_TIMEOUT = 60.0
"""Timeout for the timing of one state transport."""
TRAINING_ONLY = {"only", "image", "binds", "container_runtime", "environment", "no_zygote"}
ALSO_FOR_TRAINING = {"training", "python", "gpus", "shared", "seconds", "as_json", "hosts"}


@common.command(
    "check",
    examples=("slurm-ft check --all --hosts      (in a job)", "slurm-ft check --training         (in a job)"),
)
@click.option(
    "--node", is_flag=True, help="Check GPUs, /dev/shm, resource limits and leftover processes. This is the default."
)
@click.option("--network", is_flag=True, help="Check network interfaces, InfiniBand ports and the network plugin.")
@click.option("--storage", is_flag=True, help="Check the run folder and the scratch directory.")
@click.option("--native", is_flag=True, help="Check slurm-ft's native libraries.")
@click.option(
    "--collectives",
    is_flag=True,
    help="Check the result and speed of all-reduces across the node's GPUs and, with --hosts, between nodes.",
)
@click.option("--slurm", is_flag=True, help="Name the cluster's Slurm settings that reduce protection, with remedies.")
@click.option(
    "--versions", is_flag=True, help="Print the versions of the Python on PATH and its libraries, and test them."
)
@click.option(
    "--python",
    metavar="PATH",
    help="Like --versions, for the Python of another environment. With --training, the Python of the ranks.",
)
@click.option(
    "--training",
    is_flag=True,
    help="Train small models on all nodes of this job, or on this machine, with and without slurm-ft. Kill ranks, and "
    "compare the weights and the speed. Takes about ten minutes.",
)
@click.option("--only", type=click.Choice(PART_NAMES), multiple=True,
              help="With --training: run only this part. Repeatable.")  # fmt: skip
@click.option("--image", metavar="IMAGE", help="With --training: as for `slurm-ft run`.")
@click.option("--bind", "binds", multiple=True, metavar="SRC[:DEST[:ro]]", help="With --training: as for `run`.")
@click.option("--container-runtime", type=click.Choice(CONTAINER_RUNTIMES), help="With --training: as for `run`.")
@click.option("--env", "environment", multiple=True, metavar="NAME=VALUE", help="With --training: as for `run`.")
@click.option("--no-zygote", is_flag=True, help="With --training: as for `run`.")
@click.option("--all", "all_areas", is_flag=True, help="Same as --node, --network and --storage.")
@click.option(
    "--hosts", is_flag=True, help="Check every node of the current Slurm job and the connections between them."
)
@click.option(
    "--heals/--no-heals",
    default=None,
    help="With --hosts: time the state transports between two nodes, and print the fastest setting.  "
    "[default: if --hosts comes alone, or outside an sbatch script with --network or --all]",
)
@click.option("--gpus", type=click.IntRange(0), metavar="N",
              help="Expected number of GPUs per node, and with --training the number to use.  "
                   "[default: from Slurm or the site settings]")  # fmt: skip
@click.option(
    "--state",
    type=SIZE,
    help="Check that keeper snapshots of SIZE (weights and optimizer state per node) fit in memory. For a sharded "
    "Trainer, Lightning or keep() run, add --copies 2.",
)
@memory_options
@click.option("--nodes-per-replica", "nodes", type=click.IntRange(1), metavar="N",
              help="With --parameters: the nodes over which the model is sharded.  [default: 1]")  # fmt: skip
@click.option(
    "--shared", metavar="DIR", help="Directory that all nodes must share.  [default: the run folder, or RUNS]"
)
@click.option("--timeout", "seconds", type=POSITIVE_DURATION, default=CHECK_TIMEOUT, show_default=True,
              help="Fail a check that takes longer than DURATION. With --training, the default is 5m "
                   "for each training.")  # fmt: skip
@click.option(
    "--verbose", "-v", is_flag=True, help="Print what the native libraries detect. With --network --hosts, time heals."
)
@common.json_option
def check_command(seconds: float, verbose: bool, as_json: bool, **options: Any) -> None:
    """Run health checks on this node.

    Prints nothing and exits with code 0 if the node is healthy. Otherwise prints one `ERROR: ...` line per problem and
    exits with code 1. Without options, it also warns about untested versions of torch, torchft and torchtitan and,
    outside a job, about Slurm settings that reduce protection. --training prints a report, and --hosts the speed of
    heals.
    """
    _reject_unused_options(options["training"])
    if options["training"]:
        from slurm_ft.cli.check_training import check_training

        sys.exit(check_training(options, seconds if common.is_explicit("seconds") else None, as_json))
    areas = frozenset(AREAS if options["all_areas"] else (name for name in AREAS if options[name]))
    python = options["python"] or (software.python_on_path() if options["versions"] else None)
    if python and options["hosts"]:
        raise UsageError("--versions checks this node only", "run it without --hosts, under srun for other nodes")
    if options["heals"] and not options["hosts"]:
        raise UsageError("--heals needs two nodes of a Slurm job", "add --hosts")
    is_plain = not areas and not python and not any(options[name] for name in ("native", COLLECTIVES, "slurm"))
    if is_plain:
        common.warn(*software.version_warnings(), *_site_warnings())
        areas = frozenset({"node"})
    if options[COLLECTIVES] and env.HURRY not in os.environ:
        areas |= {COLLECTIVES}
        seconds = seconds if common.is_explicit("seconds") else COLLECTIVES_TIMEOUT
    if env.SECOND_TRY in os.environ and not common.is_explicit("seconds"):
        seconds += SECOND_TRY_EXTRA
    requirements = _requirements(
        os.environ, config.settings(os.environ, Path.cwd()), options["gpus"], options["shared"]
    )
    workload = _workload(options, requirements.gpus)
    requirements = dataclasses.replace(
        requirements, state=options["state"] or 0.0, copies=options["copies"] or 1, workload=workload
    )
    value: dict[str, Any] = {"schema": 1}
    if workload is not None:
        value["memory"] = workload.to_json()
        for unit, needed in (("GPU", workload.device), ("node", workload.host)) if not as_json else ():
            click.echo(f"memory per {unit}: at least {gigabytes(needed.total)} ({needed.breakdown})")
    if options["hosts"]:
        heal_seconds = max(seconds, HEAL_TIMEOUT) if _times_heals(options["heals"], is_plain, areas, verbose) else 0.0
        faults, heals = _check_all_hosts(requirements, areas, seconds, heal_seconds)
        value |= heals.to_json() if heals else {}
        if heals and not as_json:
            click.echo("\n".join(heals.lines()), err=bool(heals.problem))
    else:
        faults = _check_this_host(requirements, areas, seconds)
    if python:
        found = software.probe(python, seconds if common.is_explicit("seconds") else software.PROBE_TIMEOUT)
        value |= {"python": python, "versions": found.versions, "warnings": found.warnings}
        faults += [{"host": "", "fault": fault} for fault in found.faults]
        if not as_json:
            _print_software(python, found)
    if options["slurm"]:
        value["slurm"] = _check_site(as_json)
    if options["native"] or verbose:
        from slurm_ft import native

        unset_duplicate_masks()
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


def _reject_unused_options(is_training: bool) -> None:
    for parameter in click.get_current_context().command.params:
        name = parameter.name or ""
        if not common.is_explicit(name):
            continue
        if name in TRAINING_ONLY and not is_training:
            raise UsageError(f"{parameter.opts[0]} applies only to the training check", "add --training")
        if is_training and name not in TRAINING_ONLY | ALSO_FOR_TRAINING:
            raise UsageError(f"{parameter.opts[0]} does not apply to --training", "run it as a separate command")


def _times_heals(requested: bool | None, is_plain: bool, areas: frozenset[str], verbose: bool) -> bool:
    """A check that a training waits for stays quick: a run's own, and `--all --hosts` in its sbatch script."""
    if requested is not None:
        return requested
    if os.environ.get(env.RUN) or os.environ.get("SLURM_JOB_NUM_NODES") == "1":
        return False
    in_sbatch_script = os.environ.get("ENVIRONMENT") == "BATCH"
    return is_plain or ("network" in areas and (verbose or not in_sbatch_script))


def _site_warnings() -> list[str]:
    """In a job, the command may be the health check of every node, which must neither load nor wait for slurmctld."""
    if os.environ.keys() & {"SLURM_JOB_ID", env.RUN}:
        return []
    from slurm_ft.health.site import findings, read_site
    from slurm_ft.slurm.client import SlurmClient, Unreachable

    site = read_site(SlurmClient(timeout=CHECK_TIMEOUT))
    return [] if isinstance(site, Unreachable) else [str(finding) for finding in findings(site)]


def _check_site(as_json: bool) -> list[dict[str, str]]:
    """Returns the findings, and prints them unless `as_json`. They are no faults of a node."""
    from slurm_ft.health.site import findings, read_site
    from slurm_ft.slurm.client import SlurmClient, Unreachable, cluster_of

    site = read_site(SlurmClient(cluster=cluster_of(os.environ)))
    if isinstance(site, Unreachable):
        raise LaunchError(f"cannot read Slurm's settings: {site.reason}", "check that `scontrol show config` works")
    found = findings(site)
    if not as_json:
        common.warn(*map(str, found))
    if not as_json and not found:
        click.echo("no Slurm setting of this cluster is known to reduce protection")
    return [finding._asdict() for finding in found]


def _workload(options: dict[str, Any], gpus: int | None) -> MemoryWorkload | None:
    """Returns the run that --parameters describes, if given."""
    given = {name: options[name] for name in ("mode", "fragments", "keeper", "nodes") if options[name] is not None}
    if options["parameters"] is None:
        if given:
            raise UsageError("a memory estimate needs the model's size", "add for example --parameters 8B")
        return None
    return MemoryWorkload(
        options["parameters"], gpus=gpus or len(all_gpus()) or 8, copies=options["copies"] or 1, **given
    )


def _print_software(python: str, report: software.SoftwareReport) -> None:
    click.echo(f"{'interpreter':<19}{python}")
    for name, version in report.versions.items():
        click.echo(f"{name:<19}{version or 'not installed'}")
    common.warn(*report.warnings)
    if not report.faults and not report.warnings:
        without_torch = "this Python works with slurm-ft, but has no torch"
        click.echo("the installed versions work with slurm-ft" if report.versions["torch"] else without_torch)


def _requirements(
    environ: Mapping[str, str], settings: config.Settings, gpus: int | None, shared: str | None
) -> NodeRequirements:
    """Returns the node requirements. Options take precedence over the job's variables, then the site settings."""
    single = {name: item.value for name, item in settings.single.items()}
    if gpus is None:
        slurm_gpus = environ.get("SLURM_GPUS_ON_NODE", "")
        site = None if "SLURM_JOB_ID" in environ else single.get("gpus_per_node")
        gpus = int(slurm_gpus) if slurm_gpus.isdigit() else site
    scratch = config.expand_path(str(single.get("scratch", "")), environ)
    interface = {env.STATE_INTERFACE: single["state_interface"]} if single.get("state_interface") else {}
    return NodeRequirements(
        gpus=gpus,
        environ=settings.variables() | interface | dict(environ),
        shared=str(Path(shared or environ.get(env.RUN) or single["runs"]).absolute()),
        scratch=scratch,
    )


def _check_this_host(requirements: NodeRequirements, areas: frozenset[str], seconds: float) -> list[dict[str, str]]:
    from slurm_ft.health.checks import select_checks
    from slurm_ft.health.runner import run_checks

    return [{"host": "", "fault": fault} for fault in run_checks(select_checks(requirements, areas), seconds)]


def _check_all_hosts(
    requirements: NodeRequirements, areas: frozenset[str], seconds: float, heal_seconds: float
) -> tuple[list[dict[str, str]], HealReport | None]:
    from slurm_ft.health.hosts import check_hosts
    from slurm_ft.slurm.hostlist import expand

    if "SLURM_JOB_ID" not in os.environ or "SLURM_JOB_NODELIST" not in os.environ:
        raise UsageError("not inside a Slurm job", "use --hosts in an sbatch script or under salloc")
    faults, heals = check_hosts(expand(os.environ["SLURM_JOB_NODELIST"]), requirements, areas, seconds, heal_seconds)
    return [{"host": host, "fault": fault} for host, fault in faults], heals
