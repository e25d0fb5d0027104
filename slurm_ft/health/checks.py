"""Selects the health checks to run on a node, by area.

node          GPUs present and idle, free space in /dev/shm, resource limits, leftovers of earlier programs
network       configured interfaces, InfiniBand ports, the RCCL or NCCL network plugin
storage       the run folder and the scratch directory are writable and have free space
collectives   an all-reduce across the node's GPUs
"""

from __future__ import annotations

from functools import partial

from slurm_ft.health.network import interface_faults, plugin_faults, port_faults
from slurm_ft.health.node import (
    NodeRequirements,
    folder_faults,
    gpu_faults,
    limit_faults,
    memory_faults,
    process_faults,
    shm_faults,
    stale_faults,
    workload_faults,
)
from slurm_ft.health.runner import Check

AREAS = ("node", "network", "storage")
COLLECTIVES = "collectives"
"""An area that is checked only on request, because it takes seconds and allocates GPU memory."""


def select_checks(requirements: NodeRequirements, areas: frozenset[str]) -> dict[str, Check]:
    """Returns the checks in these areas, keyed by the name used in messages."""
    checks: dict[str, Check] = {}
    if "node" in areas:
        checks |= {
            "GPUs": partial(gpu_faults, requirements),
            "/dev/shm": partial(shm_faults, requirements),
            "limits": partial(limit_faults, requirements),
            "leftover processes": partial(process_faults, requirements),
            "leftover shared memory": partial(stale_faults, requirements),
        }
    if "node" in areas and requirements.state:
        checks["memory for a keeper"] = partial(memory_faults, requirements)
    if requirements.workload is not None:
        checks["memory for the run"] = partial(workload_faults, requirements, requirements.workload)
    if "network" in areas:
        checks |= {
            "interfaces": partial(interface_faults, requirements.environ, requirements.root),
            "InfiniBand": partial(port_faults, requirements.environ, requirements.root),
            "the network plugin": partial(plugin_faults, requirements.environ),
        }
    if "storage" in areas:
        checks |= {
            f"the {label} folder": partial(folder_faults, path, label)
            for label, path in (("run", requirements.shared), ("scratch", requirements.scratch))
            if path
        }
    if COLLECTIVES in areas:
        checks["GPU collectives"] = partial(_check_collectives, requirements.gpus)
    return checks


def _check_collectives(gpus: int | None) -> list[str]:
    from slurm_ft.health.collectives import collective_faults  # only this check needs the native library

    return collective_faults(gpus)
