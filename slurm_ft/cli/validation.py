"""The validation of a run's options, which `run` makes at its start, and `submit` before the queue."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import click

from slurm_ft.agent.launchers import check_launcher
from slurm_ft.cli.common import is_explicit, warn
from slurm_ft.cli.launch_options import apply_gpu_masks, apply_launch_options
from slurm_ft.cli.spec_options import make_spec, preset_of
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError, UsageError
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.submit.scripts.prologue import ScriptSurroundings
from slurm_ft.submit.shared_size import check_job_size

INDEPENDENT_OPTIONS = frozenset(
    {"name", "run_dir", "runs", "jit_dir", "environment", "on_event", "health_check", "tail"}
)
"""Options whose values cannot make another option valid."""


def checked_spec(
    options: dict[str, Any], given: Collection[str], nodes: int | None, environ: Mapping[str, str]
) -> RunSpec:
    """Returns the run for the options of `slurm-ft run`, and completes those. Raises UsageError.

    `given` are the options that the user has set. `nodes` and `environ` are the job's; a local run has no `nodes`.
    """
    has_srun = detect_launcher(options["command"]) == "srun"
    apply_launch_options(options, nodes, given, environ)
    gpus = apply_gpu_masks(options, nodes or 1, environ, has_srun)
    ranks = options["ranks_per_node"]
    if ranks is None:
        ranks = gpus or 1
    spec = make_spec(options, options["cluster"], ranks)
    check_launcher(spec.replica)
    has_minimum = "min_replicas" in given or is_explicit("min_replicas")
    if nodes is not None and spec.policy.is_shared:
        check_job_size(spec, nodes, has_minimum)
    elif nodes is not None and nodes < spec.hosts:
        _check_smaller_job(spec, nodes, has_minimum)
    return spec


def _check_smaller_job(spec: RunSpec, nodes: int, has_minimum: bool) -> None:
    """Raises UsageError unless the user has said that the replicas which fit may train without the others."""
    fitting = spec.replicas_on(nodes)
    is_partial = 0 < fitting < spec.replicas
    if is_partial and has_minimum and fitting >= spec.policy.min_replicas:
        return
    hint = "lower --replicas, --nodes-per-replica or --spares, or ask Slurm for more nodes"
    if is_partial:
        hint += f". With --min-replicas {fitting}, it trains on these, and `slurm-ft join` adds the others"
    raise UsageError(f"the run needs {spec.hosts} nodes, but the allocation has {nodes}", hint)


def check_run_line(
    run_command: click.Command,
    given: Mapping[str, Any],
    program: Sequence[str],
    nodes: int | None,
    surroundings: ScriptSurroundings,
) -> None:
    """Validates a script's `slurm-ft run` before the queue. Raises UsageError if it is certain to fail.

    In `given`, None stands for a value that the shell computes. `nodes` is None if the size of the job is unknown.
    """
    known = {name: value for name, value in given.items() if value is not None}
    with contextlib.chdir(surroundings.directory or os.curdir), run_command.make_context("run", []) as context:
        options = {**context.params, **known, "command": tuple(program)}
        try:
            preset_of(options)
        except SlurmFTError as error:
            if surroundings.has_same_environment and surroundings.directory is not None:
                raise
            warn(f"{error.message}, unless the job has other settings ({error.hint})")
            return
        is_complete = given.keys() - known.keys() <= INDEPENDENT_OPTIONS and nodes is not None and bool(program)
        has_unknown_arguments = any("$" in word for word in program)
        if has_unknown_arguments and options["jobs"] > 1:  # they may keep the batch constant
            options["varying_batch"] = True
        if is_complete:
            checked_spec(options, known, nodes if options["cluster"] == "slurm" else None, {})
