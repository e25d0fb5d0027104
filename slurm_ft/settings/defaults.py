"""Fills in a RunSpec from the settings, for every way to start a run."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import fields, replace
from operator import attrgetter
from typing import Any, TypeVar

from slurm_ft import env
from slurm_ft.core.spec import HostSpec, Policy, ReplicaSpec, RunSpec
from slurm_ft.core.timeout_settings import SETTINGS
from slurm_ft.settings.config import Settings

CLUSTER_DEFAULTS = {
    "local": {"orphan": 120.0},  # there is no head failover, and no shared file system to wait for
    "kubernetes": {"launch": 900.0, "orphan": 1800.0},  # a node may have to pull a large image first
}
NODE_SETTINGS = ("gpu_cpus", "srun_args", "scratch", "health_check", "container_runtime", "stage", "image")
RECORD_SETTINGS = ("node_records", "share_records", "bad_nodes", "bad_nodes_for")
"""Both groups describe the site's Slurm nodes, so other clusters ignore them."""

Part = TypeVar("Part", HostSpec, Policy)


def with_settings(
    spec: RunSpec,
    settings: Settings,
    environ: Mapping[str, str],
    given: Collection[str] = (),
    default_timeouts: Mapping[str, float] | None = None,
) -> RunSpec:
    """Applies the settings to the fields that the user has left open. The items of a list go before the user's.

    A field is open if it has its built-in default and is not among `given`, the names of the fields that the user is
    known to have set. For example, `--timeout agent=10s` overrides a site's 30 s, although 10 s is the default.
    `default_timeouts` are the caller's own defaults by the names of `--timeout`, which the settings override.
    """
    if spec.cluster != "slurm":
        settings = settings.without((*NODE_SETTINGS, *RECORD_SETTINGS))
    if spec.replica.preset.is_set:  # such a program saves by its own options
        settings = settings.without(("save_every",))
    settings = settings.without(given)
    timeouts = {**CLUSTER_DEFAULTS.get(spec.cluster, {}), **(default_timeouts or {}), **settings.named_timeouts()}
    return replace(
        spec,
        replica=_filled_replica(spec.replica, settings),
        policy=_filled_policy(spec.policy, settings, timeouts, given),
        host=_filled_host(spec.host, settings, environ),
        on_event=spec.on_event or settings.defaults().get("on_event", ""),
    )


def _filled_replica(own: ReplicaSpec, settings: Settings) -> ReplicaSpec:
    values = settings.defaults()
    interface = {env.STATE_INTERFACE: values["state_interface"]} if values.get("state_interface") else {}
    image = own.image or values.get("image", "")
    # A spec that was read from a run folder has the site's mounts already.
    binds = [bind for bind in settings.get_list("binds") if image and bind not in own.binds]
    return replace(own, environment={**interface, **own.environment}, image=image, binds=(*binds, *own.binds))


def _filled_policy(own: Policy, settings: Settings, timeouts: Mapping[str, float], given: Collection[str]) -> Policy:
    fixed = set(given)
    if own.hang_after_given:
        fixed.add("hang_after")
    if own.save_within_given:
        fixed.add("save_within")
    open_timeouts = {name: seconds for name, seconds in timeouts.items() if _is_open(own, name, fixed)}
    policy = _filled(with_named_timeouts(own, open_timeouts), settings.defaults())
    if "orphan" not in timeouts and _is_open(own, "orphan", fixed):  # isolated agents wait out an outage too
        policy = replace(policy, orphan_timeout=max(policy.orphan_timeout, policy.outage_timeout))
    return policy


def _is_open(policy: Policy, timeout: str, given: Collection[str]) -> bool:
    field = SETTINGS[timeout].field
    read = attrgetter(field)
    return field not in given and bool(read(policy) == read(Policy()))


def _filled_host(own: HostSpec, settings: Settings, environ: Mapping[str, str]) -> HostSpec:
    host = _filled(own, settings.defaults() | {"node_records": settings.node_records(environ)})
    return replace(host, srun_args=(*settings.get_list("srun_args"), *own.srun_args))


def _filled(own: Part, values: Mapping[str, Any]) -> Part:
    """Gives each field that has its default the value of the same name, if there is one."""
    names = [field.name for field in fields(own) if getattr(own, field.name) == field.default]
    return replace(own, **{name: values[name] for name in names if name in values})


def with_named_timeouts(policy: Policy, named: Mapping[str, float]) -> Policy:
    """`named` has seconds by the names of `--timeout`."""
    changes: dict[str, Any] = {}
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
        hang_after_given=policy.hang_after_given or named.get("hang") == Policy.hang_after,
        save_within_given=policy.save_within_given or named.get("save-within") == Policy.save_within,
    )
