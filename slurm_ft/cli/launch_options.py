"""Derives a run's layout, and its options from an `srun` or a launcher. Explicit options take precedence."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from slurm_ft.cli.common import is_explicit, warn
from slurm_ft.cli.spec_options import parse_env_options
from slurm_ft.errors import UsageError
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node.gpu_visibility import MASKS, effective_masks, parse_mask
from slurm_ft.node.gpus import all_gpus
from slurm_ft.node.rank_command import detect_launcher, rank_argv
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.hostlist import expand
from slurm_ft.submit import srun_options
from slurm_ft.submit.layout import LayoutRequest, resolve_layout
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.scripts.wrappers import find_launcher, requested_nodes

INHERITED = ("gpu-bind", "gpus-per-task")
"""Options that srun also reads from the job's environment."""


@dataclass(frozen=True)
class _Launch:
    """What a command's srun or launcher asks for.

    Attributes:
        nodes: The number of nodes, or None if it leaves that open.
        tasks_per_node: How often the rest of the command runs on each node, or None without an srun or a launcher.
        srun: srun's options by long name, or None without an srun.
    """

    nodes: int | None = None
    tasks_per_node: int | None = None
    srun: dict[str, str] | None = None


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
    usable = None
    if job_nodes:
        usable = max(1, job_nodes - options["spares"])
    else:
        environ = {}
    launch = _read_launch(options, usable, environ)

    def is_set(name: str) -> bool:
        return name in given or is_explicit(name)

    layout = resolve_layout(
        LayoutRequest(
            command=tuple(options["command"]),
            replicas=options["replicas"],
            nodes_per_replica=options["nodes_per_replica"] if is_set("nodes_per_replica") else None,
            has_minimum=is_set("min_replicas"),
            launch_nodes=launch.nodes,
            nodes=usable,
            jobs=options["jobs"],
        )
    )
    options.update(replicas=layout.replicas, nodes_per_replica=layout.nodes_per_replica, layout=layout.origin)
    if launch.tasks_per_node is None:
        return
    is_labeled = launch.srun is not None and "label" in launch.srun
    options["output"] = "labeled" if is_labeled else "plain"
    if options["ranks_per_node"] is None:
        options["ranks_per_node"] = launch.tasks_per_node
    _keep_world_size(options, environ, job_nodes or 1)
    if launch.srun is not None:
        _apply_srun(options, launch.srun, environ)
        if options["ranks_per_node"] == launch.tasks_per_node:  # otherwise the ranks are not that srun's tasks
            options["srun_mpi"] = launch.srun.get("mpi", "default")


def _read_launch(options: dict[str, Any], usable: int | None, environ: Mapping[str, str]) -> _Launch:
    """Reads the command's srun or launcher, and removes an srun from it. `usable` counts nodes other than spares."""
    if detect_launcher(options["command"]) == "srun":
        srun, options["command"] = srun_syntax.split(options["command"][1:])
        srun_options.check(srun, options["command"])
        implied = {}
        if "nodelist" in srun and "/" not in srun["nodelist"]:  # with a slash, it names a file
            implied["nodes"] = str(len(expand(srun["nodelist"])))
        nodes, tasks_per_node = srun_options.layout(implied | srun, environ, usable)
        return _Launch(nodes, tasks_per_node, srun)
    launcher = find_launcher(options["command"], os.environ)
    if not launcher:
        return _Launch()
    requested = requested_nodes(launcher) or usable or 1
    if requested > 1:
        return _Launch(nodes=requested, tasks_per_node=1)
    return _Launch(tasks_per_node=1)  # a launcher for one node says nothing about the others


def _keep_world_size(options: dict[str, Any], environ: Mapping[str, str], job_nodes: int) -> None:
    """Keeps the script's WORLD_SIZE for a command that starts a node's processes itself, not counting the spares."""
    if options["ranks_per_node"] != 1:
        return
    total = environ.get("WORLD_SIZE", "")
    gpus = environ.get("SLURM_GPUS_ON_NODE", "")
    if not total.isdecimal() or not gpus.isdecimal():
        return
    replica_gpus = options["nodes_per_replica"] * int(gpus)
    job_gpus = job_nodes * int(gpus)
    if int(total) in (replica_gpus, job_gpus):
        options["environment"] = [f"WORLD_SIZE={replica_gpus}", *options["environment"]]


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
        can_forward = name in srun_options.FORWARDED or name not in srun_syntax.NAMES
        if environ and can_forward:
            options["srun_args"].append(option)
        elif not _is_honored(name, value, options, environ):
            warn(f"srun: ignoring {option} ({srun_options.IGNORED.get(name, 'not supported')})")


def _is_honored(name: str, value: str, options: Mapping[str, Any], environ: Mapping[str, str]) -> bool:
    """Returns whether the run already does what this srun option asks for."""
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
    """Applies srun's --chdir to this process, without moving the run folder."""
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
    mounts = [_with_absolute_source(mount) for mount in srun.pop("container-mounts", "").split(",") if mount]
    options["binds"] = (*mounts, *options["binds"])
    variables = [name for name in srun.pop("container-env", "").split(",") if name in os.environ]
    options["environment"] = [*(f"{name}={os.environ[name]}" for name in variables), *options["environment"]]
    workdir = srun.pop("container-workdir", "")
    if workdir and Path(workdir) != Path.cwd() and options["command"]:
        options["command"] = ("env", f"--chdir={workdir}", *rank_argv(options["command"], "python3", options["hooks"]))
    names = [name for name in srun if "container-" in name]
    options["container_args"] = [srun_syntax.format_option(name, srun.pop(name)) for name in names]


def _with_absolute_source(mount: str) -> str:
    source, colon, rest = mount.partition(":")
    return os.path.abspath(source) + colon + rest


def apply_gpu_masks(options: dict[str, Any], nodes: int, environ: Mapping[str, str], has_srun: bool) -> int | None:
    """Makes a GPU mask of the user's, such as HIP_VISIBLE_DEVICES=0,1, count as it does under torchrun.

    Returns the number of GPUs that each node's ranks see, or None if the job has none.

    The masks that Slurm sets for a batch script name all of the job's GPUs on its node. So a shorter one is the user's.
    Slurm replaces its masks in each job step, so this adds the user's to --env. Like srun, it drops them if the command
    begins with srun, and the outermost one also in a job of several nodes, where it may name the GPUs of other jobs.
    """
    allocated = environ.get("SLURM_GPUS_ON_NODE", "")
    if not allocated.isdecimal():
        return None
    gpus = int(allocated)
    explicit = parse_env_options(options["environment"])
    masks = {**environ, **explicit}
    if has_srun or gpus_left(gpus, masks) == gpus:
        return gpus
    platform = next((gpu.platform for gpu in all_gpus()), "rocm")  # ROCm reads all masks
    narrowing = {name for name in MASKS[platform] if name in masks and len(parse_mask(masks[name])) < gpus}
    outermost = MASKS[platform][0]
    if nodes > 1 and outermost in narrowing - explicit.keys():
        setting = f"{outermost}={masks.pop(outermost)}"
        warn(f"ignoring {setting}, because Slurm sets it for each node; to use it on all nodes, add --env {setting}")
    counted = {name: masks[name] for name in effective_masks(masks, platform) if name in narrowing}
    left = gpus_left(gpus, counted)
    for name in sorted(counted.keys() - explicit.keys()):
        options["environment"] = [f"{name}={counted[name]}", *options["environment"]]
        warn(f"{name}={counted[name]} leaves {left} of the job's {gpus} GPUs per node")
    return left


def gpus_left(gpus: int, environ: Mapping[str, str]) -> int:
    """Returns how many of a node's GPUs remain if all masks in `environ` apply."""
    return min([gpus, *(len(parse_mask(environ[name])) for name in MASKS["rocm"] if name in environ)])
