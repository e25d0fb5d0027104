from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.gpu_visibility import VNIS
from slurm_ft.launch.base import Allocation
from slurm_ft.launch.srun import PROBE_OPTIONS, srun_argv, step_environment

STEP_TIMEOUT = 30.0
HINT = "write #SBATCH --network=job_vni,single_node_vni, or the site's word for a VNI of the whole job"


def on_slingshot(environ: Mapping[str, str], root: Path = Path("/")) -> bool:
    """Has this host such a network, or do its settings speak of one?"""
    return (root / "sys/class/cxi").exists() or any(name.startswith(("SLINGSHOT_", "FI_CXI_")) for name in environ)


def compare_vnis(found: Mapping[str, str]) -> str:
    """Why steps that were given these VNIs do not reach each other, or ''. Pure.

    With HPE's switch plugin each step has a VNI of its own, a number without which the fabric carries nothing. Replicas
    are steps, so they need the VNI of the whole job, which a job has if it asks for it.
    """
    lists = [set(text.split(",")) - {""} for text in found.values()]
    if not any(lists) or set.intersection(*lists):
        return ""
    said = ", ".join(f"{host}: {text or 'none'}" for host, text in found.items())
    return f"two steps of this job share no VNI of Slingshot ({said}), so replicas do not reach each other: {HINT}"


def vni_fault(allocation: Allocation, hosts: Sequence[str]) -> str:
    """Start one step on each of two hosts, and compare their VNIs. '' where Slurm names none."""
    environ = step_environment(os.environ, "")
    steps = {
        host: subprocess.Popen(
            srun_argv(allocation, "sft-check-vni", [host], ["/bin/sh", "-c", f'echo "${{{VNIS}}}"'], *PROBE_OPTIONS),
            env=environ, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
        )
        for host in hosts[:2]
    }  # fmt: skip
    found = {}
    for host, step in steps.items():
        try:
            found[host] = step.communicate(timeout=STEP_TIMEOUT)[0].strip()
        except subprocess.TimeoutExpired:
            step.terminate()
            step.communicate()
            return f"a step on {host} did not begin within {STEP_TIMEOUT:.0f} s"
    return compare_vnis(found)
