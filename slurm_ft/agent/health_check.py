"""Runs the run's health check on this node, before its first ranks start and before each restart in place."""

from __future__ import annotations

import os

from slurm_ft import env
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.timeouts import health_check_extension
from slurm_ft.launch.health_check import check_argv, check_environment, check_host, confirm_timeout

TIMEOUT_FRACTION = 0.5
"""Fraction of `agent_timeout` that a health check may take, so that it ends before the controller times out."""
FIRST_CHECK_FRACTION = 0.25
"""Extra time for the first health check of a job step, as a fraction of `launch_timeout`. No ranks are waiting yet."""


async def find_problem(spec: RunSpec, host: str, recovering: bool) -> str | None:
    """Returns why the node is unhealthy, or None. While a replica is `recovering`, the check is told to hurry."""
    command = spec.host.health_check
    if not command:
        return None
    timeout = spec.policy.agent_timeout * TIMEOUT_FRACTION
    extra_timeout = 0.0 if recovering else spec.policy.launch_timeout * FIRST_CHECK_FRACTION
    environ = {**check_environment(os.environ), env.HOST: host, env.KEEPER_MODE: spec.replica.keeper}
    if recovering:
        environ[env.HURRY] = "1"
    argv = check_argv(command)
    reason = await check_host(argv, environ, timeout, True, extra_timeout)
    second_timeout = timeout + extra_timeout + health_check_extension(spec.policy)
    reason = await confirm_timeout(reason, argv, environ, second_timeout)
    return reason or None
