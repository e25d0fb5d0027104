"""Python API for submitting, monitoring and stopping runs.

    import slurm_ft

    with slurm_ft.Cluster("slurm", partition="gpu", time="8:00:00") as cluster:
        run = cluster.submit(slurm_ft.RunSpec("titan", slurm_ft.ReplicaSpec(("python", "train.py")), replicas=4))
        report = run.result()

    run = slurm_ft.Run.attach("last")  # from another process, or after a notebook restart

Runs outlive the process that submitted them. `Run` only reads the run folder and writes requests to it.
"""

from __future__ import annotations

from slurm_ft.api.cluster import Cluster
from slurm_ft.api.run import Run
from slurm_ft.core.spec import Budget, Policy, ReplicaSpec, RunSpec

__all__ = ["Budget", "Cluster", "Policy", "ReplicaSpec", "Run", "RunSpec"]
