"""Divides the nodes of a user's sbatch script among the jobs of a shared run (`slurm-ft submit --jobs N SCRIPT`).

A script with its own `--array` describes one of the jobs, as it does under plain sbatch. Any other describes the run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.cli.script_options import needed_nodes, scaled_totals
from slurm_ft.core.spec import SHARED_SPARES, Policy
from slurm_ft.errors import SpecError, UsageError
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.shared_array import count_tasks
from slurm_ft.submit.shared_script import check_script
from slurm_ft.submit.shared_size import divide


def count_jobs(script: Script, given: Mapping[str, Any]) -> int:
    """Returns the `--jobs` of the script's run. One that the shell computes can only be the size of its array."""
    jobs: int | None = given.get("jobs", 1)
    if jobs is None:
        return count_tasks(script.options.get("array", "").partition("%")[0]) or 1
    if problems := Policy(jobs=jobs).problems():
        raise SpecError(problems)
    return jobs


def nodes_per_job(script: Script, given: Mapping[str, Any], is_resized: bool, jobs: int) -> int | None:
    """Returns the `--nodes` of each job, or None if the script leaves that to Slurm. Raises UsageError."""
    check_script(script)
    if given.get("spares"):
        raise UsageError(*SHARED_SPARES)
    if "array" in script.options:
        total = needed_nodes(script, given, is_resized, script_spares=0, jobs=jobs)
        return divide(total, "node", jobs) if total else None
    total = needed_nodes(script, given, is_resized, script_spares=0)
    if total is None:
        hint = "write the run's total as #SBATCH --nodes"
        raise UsageError(f"{script.path} has no number of nodes to divide among {jobs} jobs", hint)
    nodes = divide(total, "node", jobs)
    _check_totals(script, nodes)
    return nodes


def _check_totals(script: Script, nodes: int) -> None:
    """Raises UsageError for an sbatch option that would ask for the whole run's share in each job."""
    is_one_jobs_size = script.options.get("nodes") == str(nodes)
    scaled = scaled_totals(script, nodes)
    for name in ("ntasks", "gpus"):
        if name in script.options and name not in scaled and not is_one_jobs_size:
            raise UsageError(
                f"{script.path}: --{name}={script.options[name]} cannot be divided among the jobs",
                f"write #SBATCH --nodes and --{name}-per-node instead",
            )
    for name in ("nodelist", "nodefile"):
        if name in script.options:
            raise UsageError(f"{script.path}: every job would wait for the nodes of --{name}", "use --exclude instead")


def check_srun_totals(script: Script, srun: Mapping[str, str]) -> None:
    """Raises UsageError if the `srun` of a divided script would start the whole run's ranks in each job."""
    has_fixed_total = srun.get("ntasks", "").isdecimal()
    has_fixed_share = srun.get("nodes", "").isdecimal() or "ntasks-per-node" in srun
    if has_fixed_total and not has_fixed_share and "array" not in script.options:
        raise UsageError(
            f"{script.path}: srun's --ntasks={srun['ntasks']} would apply to each of the jobs",
            "give it --ntasks-per-node instead",
        )
