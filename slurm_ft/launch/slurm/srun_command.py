"""Builds the command line and the environment of srun.

srun does not inherit the batch step's SLURM_* variables that it would interpret as options. `SLURM_EXIT_ERROR` gives
srun's own failures an exit code that differs from the program's.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.launch.base import JobAllocation, Launchable
from slurm_ft.launch.staging.mirror import start_argv
from slurm_ft.settings import config
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.commands import SLURM_CONF_VARS
from slurm_ft.slurm.hostlist import compress

JOB_ID_VARIABLES = {"SLURM_JOB_ID", "SLURM_JOBID", "SLURM_CLUSTERS", "SLURM_CLUSTER_NAME", "SLURM_HET_SIZE"}
INHERITED_VARIABLES = SLURM_CONF_VARS | JOB_ID_VARIABLES | {"SLURM_NETWORK"}
"""The Slurm variables that srun needs to find the cluster and the job, and to request Slingshot's VNIs.

SLURM_HET_SIZE tells srun that the job is heterogeneous, so that it selects the first component.
"""

JOB_INFO_VARIABLES = re.compile(r"SLURM_(ARRAY|SUBMIT)_\w+|SLURM_TMPDIR|SLURM_RESTART_COUNT")
"""Variables that describe the job to user programs and that srun does not interpret as options."""

SRUN_SETTINGS = {"SLURM_EXIT_ERROR": str(EXIT_LAUNCH), "SLURM_OOM_KILL_STEP": "0"}
"""With OOMKillStep, one process out of memory would kill the survivors on all nodes before they have saved.

Slurm before 24.11 ignores that variable, but would refuse the option.
"""

COUPLED_TASKS = ("--exact", "--kill-on-bad-exit=1", "--wait=60", "--unbuffered")
"""srun options for a job step that should end when one of its tasks does."""
INDEPENDENT_TASKS = ("--kill-on-bad-exit=0", "--wait=0")
"""srun options for a job step whose tasks keep running when another one exits."""
PROBE_OPTIONS = ("--time=1", *INDEPENDENT_TASKS)
"""srun options for short checks of nodes. The one-minute limit ends the job step even if its caller has died."""
OUTPUT_OPTIONS = ("label", "unbuffered", "output", "error")
"""srun options that label, split or redirect the lines that tasks print."""
NO_FABRIC = "--network=no_vni"
"""The srun option for a job step that uses only TCP. Slurm ignores it on networks other than Slingshot.

A job step with a virtual network ID reserves part of the Slingshot card for each of its CPUs, and only a few fit.
So keepers, staging, probes, the checks of idle spare nodes and a new head start without one.
"""
HOLDER_NAME = "sft-hold-cores"


def srun_argv(
    allocation: JobAllocation, name: str, hosts: Sequence[str], argv: Sequence[str], *options: str, cpus: int = 1
) -> list[str]:
    """Returns the srun command line that runs `argv` once on each of `hosts`.

    Options that Slurm would take from the environment or slurm.conf are explicit, because defaults vary by site and
    version: Slurm 22.05 does not inherit CPUs per task. Job steps share the CPUs and memory of their nodes.
    """
    site_options = srun_syntax.without(allocation.options, ["network"] if NO_FABRIC in options else [])
    return [
        "srun",
        f"--jobid={allocation.job_id}",
        f"--job-name={name}",
        f"--nodelist={compress(hosts)}",
        f"--nodes={len(hosts)}",
        f"--ntasks={len(hosts)}",
        "--ntasks-per-node=1",
        f"--cpus-per-task={cpus}",
        "--mem=0",
        "--overlap",
        "--cpu-bind=none",
        "--mpi=none",
        "--input=none",
        "--export=ALL",
        *options,
        *site_options,
        *argv,
    ]


def would_serve_mpi(option: str, environ: Mapping[str, str], settings: Mapping[str, str]) -> bool:
    """Returns whether the user's srun is known to connect its tasks through MPI.

    `option` is `HostSpec.srun_mpi`, and `settings` are those of `scontrol show config`.
    """
    if option == "default":
        option = environ.get("SLURM_MPI_TYPE") or settings.get("MpiDefault", "")
    return option.removeprefix("mpi/") not in ("", "none")


def helper_argv(
    allocation: JobAllocation, name: str, hosts: Sequence[str], argv: Sequence[str], *options: str, cpus: int = 1
) -> list[str]:
    """Returns `srun_argv` for a probe or service whose output slurm-ft parses.

    srun forwards whole, unchanged lines only without OUTPUT_OPTIONS, so these are removed from the site's options.
    """
    kept = srun_syntax.without(allocation.options, OUTPUT_OPTIONS)
    return srun_argv(replace(allocation, options=kept), name, hosts, argv, *options, cpus=cpus)


def step_name(name: str) -> str:
    """Job steps are found and cancelled by name, and several meshes may have theirs in one job."""
    return f"{name}@{os.environ[env.MESH_ID]}" if env.MESH_ID in os.environ else name


def step_argv(request: Launchable, allocation: JobAllocation, staging_dir: str = "") -> list[str]:
    """Returns the srun command line for a job step of agents, using the environment in `staging_dir` if given."""
    options: tuple[str, ...]
    if len(request.hosts) == 1:
        options = (*allocation.gpus, *COUPLED_TASKS)
    else:  # survivors may have to elect a new head, or to write a checkpoint (coupling.py)
        options = (*allocation.gpus, "--exact", *INDEPENDENT_TASKS, "--unbuffered", "--no-kill")
    if allocation.rate_limit:  # only then does srun log that it is being throttled
        options += ("--verbose",)
    argv = start_argv(staging_dir, request.agent_argv())
    return srun_argv(allocation, step_name(request.name), request.hosts, argv, *options, cpus=allocation.cpus_per_host)


def keeper_argv(request: Launchable, allocation: JobAllocation) -> list[str]:
    """Returns the srun command line for keepers, or for another service that runs beside the replicas.

    This job step survives the loss of a node or a task. The keepers' memory is charged to its cgroup. It shares all
    CPUs with the ranks, because ConstrainCores would confine all of its threads to those that it requests.
    """
    options = ("--gres=none", NO_FABRIC, "--exact", "--no-kill", *INDEPENDENT_TASKS)
    cpus = allocation.cpus_per_host
    return helper_argv(allocation, step_name(request.name), request.hosts, request.agent_argv(), *options, cpus=cpus)


def holder_argv(allocation: JobAllocation, hosts: Sequence[str]) -> list[str]:
    """Returns the srun command line of an idle job step that takes all of the job's cores for itself (all_gpus.py)."""
    options = ("--gres=none", NO_FABRIC, "--no-kill", "--immediate=10", *INDEPENDENT_TASKS)
    argv = helper_argv(allocation, HOLDER_NAME, hosts, ["/bin/sh", "-c", "echo; exec sleep infinity"], *options)
    return [word for word in argv if word != "--overlap" and not word.startswith("--cpus-per-task=")]


def sbcast_argv(allocation: JobAllocation, source: str, target: str) -> list[str]:
    """Returns the sbcast command line that copies a file to each node's local disk.

    It overwrites the target, because the nodes of a devcluster share one disk.
    """
    return ["sbcast", f"--jobid={allocation.job_id}", "--force", "--compress", source, target]


def head_argv(host: str, epoch: int, allocation: JobAllocation, argv: Sequence[str]) -> list[str]:
    """Returns the srun command line that starts a head in its own job step.

    The head shares all of the node's CPUs with the agent there, and gets no GPUs.
    """
    options = ("--gres=none", NO_FABRIC, *COUPLED_TASKS)
    return srun_argv(allocation, f"sft-head-{epoch}", [host], argv, *options, cpus=allocation.cpus_per_host)


def step_environment(environ: Mapping[str, str], run: str) -> dict[str, str]:
    inherited = {name: value for name, value in environ.items() if _is_inherited(name)}
    if "SLURM_JOB_NAME" in environ:
        inherited.setdefault(env.JOB_NAME, environ["SLURM_JOB_NAME"])
    return {**inherited, env.RUN: run, **SRUN_SETTINGS}


def _is_inherited(name: str) -> bool:
    may_be_an_option = name.startswith(("SLURM_", "SRUN_", "SBATCH_")) and not name.startswith("SLURM_FT_")
    return not may_be_an_option or name in INHERITED_VARIABLES or bool(JOB_INFO_VARIABLES.fullmatch(name))


def allocation_from(environ: Mapping[str, str], options: Sequence[str] = ()) -> JobAllocation:
    """Builds the Allocation from the batch step's environment.

    The CPU count is that of the smallest node, because a job step requests the same number on every node.
    """
    cpus = environ.get("SLURM_JOB_CPUS_PER_NODE") or environ.get("SLURM_CPUS_ON_NODE") or "1"
    gpus = environ.get("SLURM_GPUS_ON_NODE", "")
    return JobAllocation(
        job_id=environ["SLURM_JOB_ID"],
        cpus_per_host=min(int(part.partition("(")[0]) for part in cpus.split(",")),  # format: `72(x2),36`
        gpus_per_host=int(gpus) if gpus.isdigit() else 0,
        options=tuple(options),
        task=array_task(environ),
    )


def site_allocation(environ: Mapping[str, str]) -> JobAllocation:
    """Returns the current Allocation, with the srun options from the `srun_args` setting."""
    return allocation_from(environ, config.settings(environ, Path.cwd()).get_list("srun_args"))


def array_task(environ: Mapping[str, str]) -> str:
    """Returns the array task ID, such as `100_1`, or '' outside a job array."""
    array = environ.get("SLURM_ARRAY_JOB_ID")
    task = environ.get("SLURM_ARRAY_TASK_ID")
    return f"{array}_{task}" if array and task else ""
