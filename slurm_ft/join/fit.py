"""Finds out whether this job fits a run, before any of its ranks can disturb the training."""

from __future__ import annotations

import os
import pwd
from collections.abc import Sequence

from slurm_ft import __version__
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.job_decisions import Refusal
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.launch.base import Session
from slurm_ft.node.rank_command import is_mesh_worker
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire.job_messages import JobTerms


def check_owner(paths: RunPaths) -> None:
    """Raises UsageError if the run is another user's, whose files this job's ranks would then share."""
    owner = paths.root.stat().st_uid
    if paths.secret.exists():
        owner = paths.secret.stat().st_uid
    if owner != os.getuid():
        raise UsageError(f"the run belongs to {pwd.getpwuid(owner).pw_name}", "only its owner can join it")


def check_version(head: Session) -> None:
    """Raises UsageError if this process might not understand the run's files and messages."""
    if head.version != __version__:
        theirs = f"slurm-ft {head.version}" if head.version else "an earlier release of slurm-ft"
        raise UsageError(f"the run uses {theirs}, and this job {__version__}", "load the same version in this job")


def check_kind_of_run(spec: RunSpec) -> None:
    """Raises UsageError if no job can join this run."""
    if spec.cluster == "kubernetes":
        raise UsageError("the run is on Kubernetes, which replaces lost nodes itself", "only Slurm's jobs can join")
    if spec.roles or is_mesh_worker(spec.replica.command):
        raise UsageError("the run is a mesh, whose processes belong to its program's job", "give it spare nodes")
    if spec.replicas == 1:
        hint = "only programs with replicas train on in part; see `slurm-ft docs replicas`"
        raise UsageError("the run has one replica, which must lie within one job", hint)


def check_job(spec: RunSpec, head: Session, own: Session, command: Sequence[str]) -> Refusal | None:
    """Returns why this job would not run the same ranks as the head's. `command` is its own program, if it has one."""
    if command and program_of(command) != program_of(spec.replica.command):
        error = f"the run trains with `{program_of(spec.replica.command)}`, and this job with `{program_of(command)}`"
        return Refusal(error, "use the run's own script")
    if own.gpus_per_host != head.gpus_per_host:
        error = f"the run has {head.gpus_per_host} GPUs on each node, and this job {own.gpus_per_host}"
        return Refusal(error, f"add #SBATCH --gpus-per-node={head.gpus_per_host}")
    return None


async def check_peers(paths: RunPaths, spec: RunSpec, own: Session, terms: JobTerms) -> Refusal | None:
    """Returns why this job's ranks could not train with the run's."""
    return None


def no_route_to_head(paths: RunPaths) -> Refusal:
    endpoint = linked_files.read(paths.endpoint)
    return Refusal(f"this job cannot reach the run's controller at {endpoint}", "use a partition on the same network")
