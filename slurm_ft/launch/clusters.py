"""Maps the kind of a cluster, as in `--cluster`, to its backend."""

from __future__ import annotations

from slurm_ft.launch.backend import Backend
from slurm_ft.launch.local.backend import LocalBackend
from slurm_ft.launch.slurm.backend import SlurmBackend


def backend_of(cluster: str) -> Backend:
    """Slurm is the default: for `--cluster auto`, and for a queued run, which has not recorded its cluster yet."""
    if cluster == "kubernetes":
        from slurm_ft.launch.kubernetes.backend import KubernetesBackend  # other runs load nothing of that package

        return KubernetesBackend()
    return LocalBackend() if cluster == "local" else SlurmBackend()
