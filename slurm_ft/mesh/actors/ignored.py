"""The options and settings that a mesh without a controller uses, and a warning about the others."""

from __future__ import annotations

from dataclasses import fields, replace

from slurm_ft.core.spec import Policy
from slurm_ft.errors import UsageError
from slurm_ft.mesh.values import log
from slurm_ft.settings import config

REMEDY = 'use `Allocation.processes(restart="replica")`'
RESTART_FIELDS = ("in_place", "step", "backoff", "backoff_max", "launch_timeout", "agent_timeout", "outage_timeout")
TORCHFT_TIMEOUTS = ("connect_timeout", "collective_timeout", "manager_timeout", "quorum_timeout", "transfer_timeout")
USED_FIELDS = (*RESTART_FIELDS, *TORCHFT_TIMEOUTS, "min_replicas", "finish_grace")
IGNORED_SETTINGS = ("image", "health_check", "on_event", "save_every", "max_requeues", "stage", "scratch", "gpu_cpus")


def valid_settings() -> config.Settings:
    """Returns the settings, or the defaults if they are invalid: a local mesh needs none."""
    try:
        return config.load()
    except UsageError:
        return config.combine([], {})


def used_policy(own: Policy, complete: Policy) -> Policy:
    """Returns `own` with the fields of `complete` that need no controller."""
    return replace(own, **{name: getattr(complete, name) for name in USED_FIELDS})


def warn_of_ignored(subject: str, policy: Policy, expects_requeue: bool, unused: config.Settings) -> None:
    """Logs one warning that lists the policy's fields and the settings that `subject` ignores.

    `unused` are the settings that it has not applied. An option that turns a feature off gets what it asks for, and so
    is not listed.
    """
    ignored = ["requeue=True at the time limit"] if expects_requeue else []
    for field in fields(policy):
        value = getattr(policy, field.name)
        if value and value != field.default and field.name not in USED_FIELDS:
            ignored.append(f"Policy.{field.name}")
    ignored += [f"the setting `{name}`" for name in IGNORED_SETTINGS if unused.defaults().get(name)]
    ignored += [f"the setting `timeouts.{name}`" for name in unused.timeouts]
    if ignored:
        log.warning("%s ignores %s; for a training, %s", subject, ", ".join(ignored), REMEDY)
