"""Fills in a RunSpec from the settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any, TypeVar

from slurm_ft import env
from slurm_ft.core.spec import HostSpec, Policy, RunSpec
from slurm_ft.core.timeout_settings import SETTINGS
from slurm_ft.settings.config import Settings

CLUSTER_DEFAULTS = {
    "local": {"orphan_timeout": 120.0},  # there is no head failover, and no shared file system to wait for
    "kubernetes": {"launch_timeout": 900.0, "orphan_timeout": 1800.0},  # a node may have to pull a large image first
}
HOST_SETTINGS = ("gpu_cpus", "scratch", "health_check", "spare_check", "container_runtime", "stage")

Part = TypeVar("Part", HostSpec, Policy)


def with_settings(spec: RunSpec, settings: Settings, environ: Mapping[str, str]) -> RunSpec:
    """Applies the settings as `slurm-ft run` does, to the fields that have their defaults."""
    values = settings.defaults()
    timeouts = {name: item.value for name, item in settings.timeouts.items()}
    policy = with_named_timeouts(Policy(save_every=values.get("save_every", "")), timeouts, spec.cluster)
    policy = settings.with_max_requeues(_overridden(policy, spec.policy))
    interface = {env.STATE_INTERFACE: values["state_interface"]} if values.get("state_interface") else {}
    replica = replace(spec.replica, environment={**interface, **spec.replica.environment})
    host = spec.host
    if spec.cluster == "slurm":  # these settings describe the site's nodes
        named = {name: values[name] for name in HOST_SETTINGS if name in values}
        site = HostSpec(srun_args=settings.get_list("srun_args"), **named)
        host = settings.with_node_records(_overridden(site, host), environ)
        replica = replace(replica, image=replica.image or values.get("image", ""))
    if replica.image:
        replica = replace(replica, binds=(*settings.get_list("binds"), *replica.binds))
    on_event = spec.on_event or values.get("on_event", "")
    return replace(spec, replica=replica, policy=policy, host=host, on_event=on_event)


def _overridden(base: Part, own: Part) -> Part:
    changed = (field.name for field in fields(own) if getattr(own, field.name) != field.default)
    return replace(base, **{name: getattr(own, name) for name in changed})


def with_named_timeouts(policy: Policy, named: Mapping[str, float], cluster: str) -> Policy:
    """`named` has seconds by the names of `--timeout`."""
    # Isolated agents wait out an outage too.
    changes: dict[str, Any] = {"orphan_timeout": max(policy.orphan_timeout, named.get("outage", 0.0))}
    changes |= CLUSTER_DEFAULTS.get(cluster, {})
    milliseconds = {}
    for name, seconds in named.items():
        parent, _, field = SETTINGS[name].field.rpartition(".")
        if parent:
            milliseconds[field] = round(1000 * seconds)
        else:
            changes[field] = seconds
    return replace(
        policy,
        **changes,
        lighthouse=replace(policy.lighthouse, **milliseconds),
        hang_after_given=named.get("hang") == Policy.hang_after,
        save_within_given=named.get("save-within") == Policy.save_within,
    )
