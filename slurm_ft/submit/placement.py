"""Determines the job's nodes, and the head's node name and address."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft import env
from slurm_ft.agent.network import reachable_address
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.head.head import HeadLocation
from slurm_ft.launch.local import launcher as local
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.commands import Commands
from slurm_ft.slurm.hostlist import expand
from slurm_ft.util import lookup

LOOPBACK = "127.0.0.1"


def new_job_id(runs: Path, name: str) -> str:
    """Returns a job ID of the form `L<n>` that no run called `name` uses yet."""
    number = os.getpid()
    while lookup.exists(runs / f"{name}-L{number}"):
        number += 1
    return f"L{number}"


def local_placement(spec: RunSpec, job_id: str) -> HeadLocation:
    """Returns the placement of a local run, in which this machine acts as `spec.hosts` nodes."""
    return HeadLocation(job_id, tuple(local.hosts(spec.hosts)), socket.gethostname(), LOOPBACK)


def allocation_placement(environ: Mapping[str, str]) -> HeadLocation:
    """Returns the placement in the current Slurm allocation. Raises UsageError outside an allocation."""
    if "SLURM_JOB_ID" not in environ or "SLURM_JOB_NODELIST" not in environ:
        raise UsageError(
            "no Slurm allocation found in the environment",
            "call `slurm-ft run` in an sbatch script, use `slurm-ft submit`, or add `--cluster local`",
        )
    hosts = _job_hosts(environ)
    host = environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    others = [name for name in hosts if name != host]
    return HeadLocation(environ["SLURM_JOB_ID"], hosts, host, head_address(host, environ, others))


def _job_hosts(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Expands the job's node list. Raises LaunchError if the result contradicts Slurm's node count."""
    node_list = environ["SLURM_JOB_NODELIST"]
    hosts = tuple(expand(node_list))
    count = environ.get("SLURM_JOB_NUM_NODES")
    if count and int(count) != len(hosts):
        raise LaunchError(
            f"Slurm reports that the job has {count} nodes, but its node list `{node_list}` contains {len(hosts)}",
            "please report this hostlist",
        )
    return hosts


def head_address(host: str, environ: Mapping[str, str], others: Sequence[str] = ()) -> str:
    """Returns the address at which other nodes reach this one: SLURM_FT_ADDRESS if set, else Slurm's NodeAddr.

    Slurm itself connects to NodeAddr, so it works even where the node's own hostname does not.
    """
    name = environ.get(env.ADDRESS) or _node_address(host, environ)
    try:
        return reachable_address(name, others)
    except OSError as error:
        raise LaunchError(
            f"this node's address `{name}` cannot be used: {error}",
            f"set {env.ADDRESS} to an address that the other nodes can reach",
        ) from None


def _node_address(host: str, environ: Mapping[str, str]) -> str:
    """Returns this node's NodeAddr, or its hostname if Slurm does not tell."""
    out = Commands(environ=environ).output("scontrol", "--oneliner", "show", "node", host)
    match = re.search(r"\bNodeAddr=(\S+)", out) if isinstance(out, str) else None
    return match.group(1) if match else socket.gethostname()


def check_gpus(placement: HeadLocation, environ: Mapping[str, str]) -> None:
    """Raises UsageError if the job's nodes have different GPU counts, which `--gpus=6` on two nodes allows."""
    may_be_uneven = "SLURM_GPUS" in environ or "SLURM_GPUS_PER_TASK" in environ
    if len(placement.hosts) < 2 or not may_be_uneven:
        return
    gpus = SlurmClient().gpus_by_host(placement.job_id)
    if len(set(gpus.values())) > 1:
        numbers = ", ".join(f"{host}: {count}" for host, count in gpus.items())
        raise UsageError(
            f"the job's nodes have different numbers of GPUs ({numbers}), "
            "but every node must run the same number of ranks",
            "request GPUs per node, as in #SBATCH --gpus-per-node=4",
        )
