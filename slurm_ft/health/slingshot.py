"""Checks that the job steps of a job can reach each other on an HPE Slingshot network.

Slurm's Slingshot plugin isolates each job step with its own virtual network ID (VNI). Replicas are separate job steps,
so they need a job-wide VNI, which the job must request.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.slurm.srun_command import PROBE_OPTIONS, helper_argv, step_environment
from slurm_ft.node.gpu_visibility import VNIS

STEP_TIMEOUT = 30.0
HINT = "add #SBATCH --network=job_vni,single_node_vni, or your site's option for a job-wide VNI"


def on_slingshot(environ: Mapping[str, str], root: Path = Path("/")) -> bool:
    """Returns whether this node has Slingshot devices or Slingshot environment variables."""
    return (root / "sys/class/cxi").exists() or any(name.startswith(("SLINGSHOT_", "FI_CXI_")) for name in environ)


def compare_vnis(vnis: Mapping[str, str]) -> str:
    """Returns an error message if job steps with these SLINGSHOT_VNIS values share no VNI, otherwise ''."""
    vni_sets = [set(text.split(",")) - {""} for text in vnis.values()]
    if not any(vni_sets) or set.intersection(*vni_sets):
        return ""
    details = ", ".join(f"{host}: {text or 'none'}" for host, text in vnis.items())
    return f"two job steps share no VNI on Slingshot ({details}), so replicas cannot reach each other: {HINT}"


def vni_fault(allocation: JobAllocation, hosts: Sequence[str]) -> str:
    """Starts a job step on each of two nodes and compares their VNIs. Returns an error message, or ''."""
    environ = step_environment(os.environ, "")
    steps = {
        host: subprocess.Popen(
            helper_argv(allocation, "sft-check-vni", [host], ["/bin/sh", "-c", f'echo "${{{VNIS}}}"'], *PROBE_OPTIONS),
            env=environ, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
        )
        for host in hosts[:2]
    }  # fmt: skip
    vnis = {}
    for host, step in steps.items():
        try:
            vnis[host] = step.communicate(timeout=STEP_TIMEOUT)[0].strip()
        except subprocess.TimeoutExpired:
            step.terminate()
            step.communicate()
            return f"a job step on {host} did not start within {STEP_TIMEOUT:.0f} s"
    return compare_vnis(vnis)
