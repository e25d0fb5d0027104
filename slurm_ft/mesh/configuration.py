"""Builds the configuration that a mesh's client passes to its nodes and workers."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any

from slurm_ft.core import timeouts
from slurm_ft.core.spec import Policy
from slurm_ft.mesh.calls.state import MeshState
from slurm_ft.util import search_path


@dataclass(frozen=True)
class HostOptions:
    """The options for the host processes of a default mesh.

    Attributes:
        preload: The modules to import before the workers are forked.
        environment: Extra environment variables for every worker.
        is_temporary: Whether the run folder is removed when the mesh stops.
    """

    preload: list[str]
    environment: dict[str, str]
    is_temporary: bool


def host_config(mesh_state: MeshState, options: HostOptions) -> dict[str, Any]:
    """Returns what the host processes of a default mesh read from its run folder (actors/host.py)."""
    return {
        **worker_config(mesh_state),
        "preload": options.preload,
        "environment": options.environment,
        "temporary": options.is_temporary,
        "size": mesh_state.extent.size,
        "client": os.getpid(),
        "rank_settings": _rank_settings(mesh_state.policy),
    }


def worker_config(mesh_state: MeshState) -> dict[str, Any]:
    """Returns what a worker of either kind of mesh needs to know about it."""
    return {
        "name": mesh_state.name,
        "labels": mesh_state.extent.labels,
        "sizes": mesh_state.extent.sizes,
        "per_host": mesh_state.per_host,
        "sys_path": search_path.describe(),
    }


def _rank_settings(policy: Policy) -> dict[str, object]:
    """Returns the fields of a `RankContext` that come from the policy (agentless_rank.py)."""
    return {
        "min_replicas": policy.min_replicas,
        "timeouts": timeouts.encode(timeouts.rank_timeouts(policy)),
        "quorum_retries": timeouts.quorum_retries(policy),
    }
