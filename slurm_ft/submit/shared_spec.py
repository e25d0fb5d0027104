"""Adapts the spec of a run that several jobs share (`--jobs`), for every way to start one."""

from __future__ import annotations

from dataclasses import replace

from slurm_ft.core.spec import RunSpec
from slurm_ft.submit.shared_batch import with_constant_batch


def adapted_to_jobs(spec: RunSpec) -> RunSpec:
    """Returns a valid spec as its jobs run it. Raises UsageError if its batch would depend on the queue."""
    if not spec.policy.is_shared:
        return spec
    without_keepers = replace(spec.replica, on_demand_copies=0)  # they serve only the nodes of the head's job
    return with_constant_batch(replace(spec, replica=without_keepers))
