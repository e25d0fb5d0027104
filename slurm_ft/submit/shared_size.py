"""Checks that the jobs of a shared run (`--jobs`) can hold its replicas, and that each of them can train alone."""

from __future__ import annotations

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.observe.text import plural


def divide(total: int, noun: str, jobs: int) -> int:
    """Returns each job's share of `total` nodes or replicas. Raises UsageError if the shares would differ."""
    share, remainder = divmod(total, jobs)
    if not remainder:
        return share
    hint = f"ask for {(share + 1) * jobs} {noun}s in all"
    divisors = [count for count in range(2, total + 1) if total % count == 0]
    if divisors:
        nearest = min(divisors, key=lambda count: abs(count - jobs))
        hint = f"use --jobs {nearest}, or {hint}"
    raise UsageError(f"{plural(total, noun)} cannot be divided evenly among {jobs} jobs", hint)


def check_job_size(spec: RunSpec, nodes: int, has_minimum: bool = True) -> None:
    """Raises UsageError unless the run suits jobs of `nodes` nodes each.

    As in a single job, only an explicit `--min-replicas` allows replicas for which no job has nodes.
    """
    jobs = spec.policy.jobs
    fitting = spec.replicas_on(nodes)
    if not fitting:
        raise UsageError(
            f"a replica needs {spec.replica.hosts} nodes of one job, and each of the {jobs} jobs has {nodes}",
            f"use fewer and larger jobs, or smaller replicas with --nodes-per-replica {nodes}",
        )
    if spec.policy.min_replicas > fitting:
        raise UsageError(
            f"--min-replicas is {spec.policy.min_replicas}, but each of the {jobs} jobs has "
            f"{plural(fitting, 'replica')}, so its nodes would idle until other jobs start",
            f"use --min-replicas {fitting}",
        )
    if spec.replicas > jobs * fitting and not has_minimum:
        raise UsageError(
            f"{jobs} jobs of {plural(nodes, 'node')} have room for {jobs * fitting} of the {spec.replicas} replicas",
            f"lower --replicas, ask Slurm for more nodes, or accept that with --min-replicas {fitting}",
        )
