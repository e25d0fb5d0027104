"""Warns of the options that need a controller, which a mesh that restarts single processes does not have."""

from __future__ import annotations

import contextlib
import os
from dataclasses import fields
from pathlib import Path

from slurm_ft.core.spec import Policy
from slurm_ft.errors import UsageError
from slurm_ft.mesh.values import log
from slurm_ft.settings import config

REMEDY = 'use `Allocation.processes(restart="replica")`'
RESTART_FIELDS = ("in_place", "step", "backoff", "backoff_max", "launch_timeout", "agent_timeout", "outage_timeout")
TORCHFT_TIMEOUTS = ("connect_timeout", "collective_timeout", "manager_timeout", "quorum_timeout", "transfer_timeout")
USED_FIELDS = (*RESTART_FIELDS, *TORCHFT_TIMEOUTS, "min_replicas", "finish_grace")
IGNORED_SETTINGS = ("image", "health_check", "on_event", "save_every", "max_requeues", "stage", "scratch", "gpu_cpus")


def warn_of_ignored(subject: str, policy: Policy, expects_requeue: bool = False) -> None:
    """Logs one warning for all of them. An option that turns a feature off gets what it asks for."""
    ignored = ["requeue=True at the time limit"] if expects_requeue else []
    for field in fields(policy):
        value = getattr(policy, field.name)
        if value and value != field.default and field.name not in USED_FIELDS:
            ignored.append(f"Policy.{field.name}")
    with contextlib.suppress(UsageError):  # a local mesh needs no valid settings
        settings = config.settings(os.environ, Path.cwd())
        ignored += [f"the setting `{name}`" for name in IGNORED_SETTINGS if settings.defaults().get(name)]
        if settings.timeouts:
            ignored.append("the settings in [timeouts]")
    if ignored:
        log.warning("%s ignores %s; for a training, %s", subject, ", ".join(ignored), REMEDY)
