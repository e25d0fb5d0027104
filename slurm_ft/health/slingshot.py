"""Checks that the job steps of a job can reach each other on an HPE Slingshot network.

Slurm's Slingshot plugin isolates each job step with its own virtual network ID (VNI). Replicas are separate job steps,
so they need a job-wide VNI, which the job must request. A job step of one node gets no VNI at all, unless the job has
requested that too. At a site without the plugin, no job step has one, and none needs one.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.slurm.srun_command import PROBE_OPTIONS, helper_argv, site_allocation, step_environment
from slurm_ft.node.gpu_visibility import VNIS

STEP_TIMEOUT = 30.0
HINT = "add #SBATCH --network=job_vni,single_node_vni, or your site's option for a job-wide VNI"


def on_slingshot(environ: Mapping[str, str], root: Path = Path("/")) -> bool:
    """Returns whether this node has Slingshot devices or Slingshot environment variables."""
    return (root / "sys/class/cxi").exists() or any(name.startswith(("SLINGSHOT_", "FI_CXI_")) for name in environ)


def compare_vnis(vnis: Mapping[str, str]) -> str | None:
    """Returns an error message if job steps with these SLINGSHOT_VNIS values share no VNI, otherwise None."""
    vni_sets = [set(text.split(",")) - {""} for text in vnis.values()]
    if set.intersection(*vni_sets):
        return None
    details = ", ".join(f"{host}: {text or 'none'}" for host, text in vnis.items())
    return f"two job steps share no VNI on Slingshot ({details}), so replicas cannot reach each other: {HINT}"


def vni_fault(allocation: JobAllocation, hosts: Sequence[str], nodes_per_replica: int = 1) -> str | None:
    """Starts two job steps like those of replicas, and compares their VNIs. Returns an error message, or None."""
    groups = [hosts[:1], hosts[1:2]] if nodes_per_replica == 1 else [hosts[:2], hosts[2:4]]
    try:
        vnis = _vnis_of_steps(allocation, groups)
        uses_plugin = any(vnis.values()) or any(_vnis_of_steps(allocation, [hosts[:2]]).values())
    except TimeoutError as error:
        return str(error)
    return compare_vnis(vnis) if uses_plugin else None


def vni_warning(spec: RunSpec, hosts: Sequence[str], environ: Mapping[str, str]) -> str | None:
    """Returns a warning if the replicas will not reach each other over Slingshot, or None.

    Call it before they start: when a job step with a VNI ends, Slurm resets the card's `disable_rdzv_get`.
    """
    has_two_replicas = spec.replicas > 1 and len(hosts) >= 2 * spec.replica.hosts
    if not has_two_replicas or not on_slingshot(environ):
        return None
    return vni_fault(site_allocation(environ), hosts, spec.replica.hosts)


def _vnis_of_steps(allocation: JobAllocation, groups: Sequence[Sequence[str]]) -> dict[str, str]:
    """Returns the SLINGSHOT_VNIS of one job step on each group of nodes, by its first node."""
    environ = step_environment(os.environ, "")
    command = ["/bin/sh", "-c", f'echo "${{{VNIS}}}"']
    steps = {
        hosts[0]: subprocess.Popen(
            helper_argv(allocation, "sft-check-vni", hosts, command, *PROBE_OPTIONS),
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        for hosts in groups
    }
    vnis = {}
    for host, step in steps.items():
        try:
            output, _ = step.communicate(timeout=STEP_TIMEOUT)
        except subprocess.TimeoutExpired:
            for each in steps.values():
                each.terminate()
                each.wait()
            raise TimeoutError(f"a job step on {host} did not start within {STEP_TIMEOUT:.0f} s") from None
        vnis[host] = output.partition("\n")[0].strip()  # all its tasks print the same
    return vnis
