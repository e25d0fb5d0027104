"""Checks the arguments of `Allocation.processes` and `Allocation.split`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.core.spec import Policy
from slurm_ft.errors import SpecError, UsageError


def validate_types(per_host: Any, preload: object, environment: Any, policy: object) -> None:
    """Raises UsageError for the usual mistakes in the types of these arguments."""
    if per_host and isinstance(per_host, int):
        raise UsageError(f"per_host is {per_host}", f'name the dimension, as in {{"gpu": {per_host}}}')
    if preload and isinstance(preload, str):
        raise UsageError("preload is a string", f'pass a list of modules, as in ["{preload}"]')
    for name, value in dict(environment or {}).items():
        if not isinstance(value, str):
            raise UsageError(f"the variable {name} in environment is {value!r}", "pass a string")
    if policy and not isinstance(policy, Policy):
        raise UsageError(f"policy is a {type(policy).__name__}", "pass slurm_ft.Policy(...)")


def validate_parts(nodes: Mapping[str, int], spares: int, available: int) -> None:
    """Raises UsageError unless the parts and spares of a split fit into `available` nodes."""
    by_gpus = "to divide a node's GPUs, start one mesh, and spawn each role on a slice: `mesh.slice(gpu=slice(0, 4))`"
    if not nodes:
        raise UsageError("split needs at least one part", "name each, as in `split(trainers=2, generators=1)`")
    if not isinstance(spares, int) or spares < 0:
        raise UsageError(f"spares is {spares!r}", "use 0 or more")
    for name, count in nodes.items():
        if not isinstance(count, int) or count < 1:
            raise UsageError(f"the part {name} has {count!r} nodes", f"use 1 or more whole nodes; {by_gpus}")
    needed = sum(nodes.values()) + spares
    if needed > available:
        raise UsageError(f"the split needs {needed} nodes, but has {available}", f"allocate more nodes; {by_gpus}")


def validate_options(restart: str, has_run_options: bool) -> None:
    """Raises UsageError for an unknown kind of mesh, or for options that this kind does not have."""
    if restart not in ("process", "replica"):
        raise UsageError(f"restart is {restart!r}", 'use "replica" for a training, or else "process"')
    if restart == "process" and has_run_options:
        raise UsageError("only a training mesh has a run_dir or an image", 'add restart="replica"')


def validate_shape(per_host: Mapping[str, int], replicas: int, spares: int) -> None:
    """Raises SpecError with every problem of a mesh's shape."""
    problems = []
    for label, size in per_host.items():
        if size < 1:
            problems.append((f"per_host dimension {label} has size {size}", "use 1 or more"))
    for label in per_host:
        if label in ("replica", "host"):
            hint = "rename it: every mesh already has replica and host"
            problems.append((f"per_host uses the reserved dimension name {label}", hint))
    if replicas < 1:
        problems.append((f"replicas is {replicas}", "use 1 or more"))
    if spares < 0:
        problems.append((f"spares is {spares}", "use 0 or more"))
    if problems:
        raise SpecError(problems)
