"""Keeps the model of a run that several jobs share from depending on the queue.

Only the ranks know what a script or a wrapper trains, so they enforce the constant global batch
(train/runtime/shared_runs.py). This module tells them to, and refuses what is clear from the command.
"""

from __future__ import annotations

from dataclasses import replace

from slurm_ft import env
from slurm_ft.core.spec import RunSpec
from slurm_ft.node.rank_command import expand_titan
from slurm_ft.train.titan.cli import check_shared_run

TITAN_MODULE = "slurm_ft.train.titan"
VARIABLES = (env.JOBS, env.CONSTANT_BATCH)


def with_constant_batch(spec: RunSpec) -> RunSpec:
    """Returns the spec with the variables that tell the ranks of a shared run what it requires. It is idempotent.

    Call it before `check_titan`, which then also refuses a config that chooses DiLoCo.

    Raises:
        UsageError: The command is `titan` in a mode whose global batch cannot be constant.
    """
    policy = spec.policy
    environment = {name: value for name, value in spec.replica.environment.items() if name not in VARIABLES}
    if policy.is_shared:
        environment[env.JOBS] = str(policy.jobs)
    if policy.is_shared and not policy.varying_batch:
        environment[env.CONSTANT_BATCH] = "1"
        _check_titan_mode(spec.replica.command)
    return replace(spec, replica=replace(spec.replica, environment=environment))


def _check_titan_mode(command: tuple[str, ...]) -> None:
    command = expand_titan(command, "python")
    if command[1:3] == ("-m", TITAN_MODULE):
        check_shared_run(command[3:])
