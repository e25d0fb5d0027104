from __future__ import annotations

from functools import partial

from slurm_ft.health.network import interface_faults, plugin_faults, port_faults
from slurm_ft.health.node import (
    NodeRequirements,
    gpu_faults,
    limit_faults,
    memory_faults,
    process_faults,
    shm_faults,
    stale_faults,
)
from slurm_ft.health.runner import Check
from slurm_ft.health.storage import folder_faults

AREAS = ("node", "network", "storage")
COLLECTIVES = "collectives"
"""An area that takes seconds, and memory of the GPUs."""


def select_checks(wanted: NodeRequirements, areas: frozenset[str]) -> dict[str, Check]:
    found: dict[str, Check] = {}
    if "node" in areas:
        found |= {
            "GPUs": partial(gpu_faults, wanted),
            "/dev/shm": partial(shm_faults, wanted),
            "limits": partial(limit_faults, wanted),
            "left-over processes": partial(process_faults, wanted),
            "left-over shared memory": partial(stale_faults, wanted),
        }
    if "node" in areas and wanted.state:
        found["memory for a keeper"] = partial(memory_faults, wanted)
    if "network" in areas:
        found |= {
            "interfaces": partial(interface_faults, wanted.environ, wanted.root),
            "InfiniBand": partial(port_faults, wanted.environ, wanted.root),
            "the network plugin": partial(plugin_faults, wanted.environ),
        }
    if "storage" in areas:
        found |= {
            f"the {word} folder": partial(folder_faults, place, word)
            for word, place in (("run", wanted.shared), ("scratch", wanted.scratch))
            if place
        }
    if COLLECTIVES in areas:
        found["the GPUs together"] = partial(_check_collectives, wanted.gpus)
    return found


def _check_collectives(gpus: int | None) -> list[str]:
    from slurm_ft.health.collectives import collective_faults  # with the native library, which other checks do without

    return collective_faults(gpus)
