"""Derives a run's layout, and its options from an `srun` or a launcher. Explicit options take precedence."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from slurm_ft.cli.common import is_explicit, warn
from slurm_ft.errors import UsageError
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node.rank_command import detect_launcher, rank_argv
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.hostlist import expand
from slurm_ft.submit import srun_options
from slurm_ft.submit.layout import LayoutRequest, resolve_layout
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.scripts.wrappers import find_launcher, requested_nodes

INHERITED = ("gpu-bind", "gpus-per-task")
"""Options that srun also reads from the job's environment."""


def apply_launch_options(
    options: dict[str, Any],
    job_nodes: int | None = None,
    given: Collection[str] = (),
    environ: Mapping[str, str] = os.environ,
) -> None:
    """Updates the options of `run` or `submit`, and removes `srun OPTIONS` from the command.

    `job_nodes` is the size of the current Slurm job, if the run uses it, and `environ` its environment.
    `given` are the options that the user has set somewhere other than on this command line.
    """
    usable = max(1, job_nodes - options["spares"]) if job_nodes else None
    environ = environ if job_nodes else {}
    srun = tasks = launch_nodes = None
    if detect_launcher(options["command"]) == "srun":
        srun, options["command"] = srun_syntax.split(options["command"][1:])
        srun_options.check(srun, options["command"])
        listed = {"nodes": str(len(expand(srun["nodelist"])))} if "/" not in srun.get("nodelist", "/") else {}
        launch_nodes, tasks = srun_options.layout(listed | srun, environ, usable)
    elif launcher := find_launcher(options["command"], os.environ):
        nodes = requested_nodes(launcher) or usable or 1
        launch_nodes = nodes if nodes > 1 else None  # a launcher for one node says nothing about the others
        tasks = 1

    def is_set(name: str) -> bool:
        return name in given or is_explicit(name)

    layout = resolve_layout(
        LayoutRequest(
            command=tuple(options["command"]),
            replicas=options["replicas"],
            nodes_per_replica=options["nodes_per_replica"] if is_set("nodes_per_replica") else None,
            has_minimum=is_set("min_replicas"),
            launch_nodes=launch_nodes,
            nodes=usable,
        )
    )
    options.update(replicas=layout.replicas, nodes_per_replica=layout.nodes_per_replica, layout=layout.origin)
    if tasks is None:
        return
    options["output"] = "labeled" if "label" in (srun or ()) else "plain"
    if options["ranks_per_node"] is None:
        options["ranks_per_node"] = tasks
    _keep_world_size(options, environ, job_nodes or 1)
    if srun is not None:
        _apply_srun(options, srun, environ)
        if options["ranks_per_node"] == tasks:  # otherwise the ranks are not that srun's tasks
            options["srun_mpi"] = srun.get("mpi", "default")


def _keep_world_size(options: dict[str, Any], environ: Mapping[str, str], job_nodes: int) -> None:
    """Keeps the script's WORLD_SIZE for a command that starts a node's processes itself, not counting the spares."""
    total = environ.get("WORLD_SIZE", "")
    gpus = environ.get("SLURM_GPUS_ON_NODE", "")
    if total.isdecimal() and gpus.isdecimal() and options["ranks_per_node"] == 1:
        size = options["nodes_per_replica"] * int(gpus)
        if int(total) in (size, job_nodes * int(gpus)):
            options["environment"] = [f"WORLD_SIZE={size}", *options["environment"]]


def _apply_srun(options: dict[str, Any], srun: dict[str, str], environ: Mapping[str, str]) -> None:
    """Applies the options other than the layout, and warns about each one that has no effect."""
    inherited = {name: environ.get(f"SLURM_{name.upper().replace('-', '_')}", "") for name in INHERITED}
    srun = {name: value for name, value in inherited.items() if value} | srun
    if "chdir" in srun:
        _change_directory(options, srun.pop("chdir"))
    if srun.keys() & {"container", "container-image"}:
        _apply_container(options, srun)
    options["rank_cpus"] = srun_options.cpu_lists(srun.get("cpu-bind", ""))
    exported = [item for item in srun.get("export", "").split(",") if "=" in item]
    options["environment"] = [*exported, *options["environment"]]
    options["srun_args"] = []
    for name, value in srun.items():
        option = srun_syntax.format_option(name, value)
        if environ and (name in srun_options.FORWARDED or name not in srun_syntax.NAMES):
            options["srun_args"].append(option)
        elif not _is_honored(name, value, options, environ):
            warn(f"srun: ignoring {option} ({srun_options.IGNORED.get(name, 'not supported')})")


def _is_honored(name: str, value: str, options: Mapping[str, Any], environ: Mapping[str, str]) -> bool:
    match name:
        case "jobid":
            return value == environ.get("SLURM_JOB_ID")
        case "mpi" | "gpu-bind":
            return value == "none"
        case "export":
            return "ALL" in value.upper().split(",")
        case "cpu-bind":
            return bool(options["rank_cpus"] or options["ranks_per_node"] == 1 or re.search("cores|threads", value))
        case "cpus-per-task":
            return value == environ.get("SLURM_CPUS_PER_TASK")
        case "gres" | "gpus" | "gpus-per-node" | "gpus-per-task":
            gpus = sbatch_lines.gpus_per_node({name: value, "nodes": str(options["nodes_per_replica"])})
            return str(gpus) == environ.get("SLURM_GPUS_ON_NODE")
    return name in srun_options.IMPLIED | {"nodes", "ntasks", "ntasks-per-node", "label"}


def _change_directory(options: dict[str, Any], directory: str) -> None:
    options.update({name: os.path.abspath(options[name]) for name in ("runs", "run_dir") if options[name]})
    try:
        os.chdir(directory)
    except OSError as error:
        raise UsageError(f"srun's --chdir is `{directory}`: {error.strerror}", "use an existing directory") from None


def _apply_container(options: dict[str, Any], srun: dict[str, str]) -> None:
    """Moves the options of Pyxis, or of Slurm's OCI support, from `srun` to `options`."""
    if not backend_of(options["cluster"]).uses_slurm:
        raise UsageError("srun's container options need Slurm", "use --image and --bind instead")
    options["container_runtime"] = "pyxis" if "container-image" in srun else "oci"
    options["image"] = srun.pop("container-image", "") or srun.pop("container", "")
    if not options["image"]:
        raise UsageError("srun's container image is empty", "check the variable that holds its name")
    mounts = [mount.partition(":") for mount in srun.pop("container-mounts", "").split(",") if mount]
    options["binds"] = (*(os.path.abspath(source) + colon + rest for source, colon, rest in mounts), *options["binds"])
    variables = [name for name in srun.pop("container-env", "").split(",") if name in os.environ]
    options["environment"] = [*(f"{name}={os.environ[name]}" for name in variables), *options["environment"]]
    workdir = srun.pop("container-workdir", "")
    if workdir and Path(workdir) != Path.cwd() and options["command"]:
        options["command"] = ("env", f"--chdir={workdir}", *rank_argv(options["command"], "python3", options["hooks"]))
    names = [name for name in srun if "container-" in name]
    options["container_args"] = [srun_syntax.format_option(name, srun.pop(name)) for name in names]
