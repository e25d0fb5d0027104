"""A sample run for Kubernetes, and the options of its pods."""

from __future__ import annotations

from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.launch.kubernetes.manifests import PodOptions

OPTIONS = PodOptions("rocm/pytorch", (("runs", "/runs"),), gpus=8, memory="512Gi")
SPEC = RunSpec("llama", ReplicaSpec(("python", "train.py")), replicas=3, cluster="kubernetes")
