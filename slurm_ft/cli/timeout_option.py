"""Applies `--timeout NAME=DURATION` and the settings table `[timeouts]` to a Policy."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from slurm_ft.core.spec import Policy
from slurm_ft.core.timeout_settings import SETTINGS, parse_timeout
from slurm_ft.settings import config
from slurm_ft.settings.option_types import Quantity

TIMEOUT = Quantity("timeout", lambda text: "{}={}".format(*parse_timeout(text)))
"""Validates the option and keeps it a string, which `submit SCRIPT` passes on to the job."""

CLUSTER_DEFAULTS = {
    "local": {"orphan_timeout": 120.0},  # there is no head failover, and no shared file system to wait for
    "kubernetes": {"launch_timeout": 900.0, "orphan_timeout": 1800.0},  # a node may have to pull a large image first
}


def with_timeouts(policy: Policy, options: Mapping[str, Any], cluster: str) -> Policy:
    """Returns `policy` with the timeouts from the settings, from options such as `--hang-after`, and from `--timeout`,
    in ascending precedence."""
    named = {name: item.value for name, item in config.settings(os.environ, Path.cwd()).timeouts.items()}
    named |= {name: options[item.field] for name, item in SETTINGS.items() if options.get(item.field) is not None}
    named |= dict(map(parse_timeout, options["timeouts"]))
    # Isolated agents wait out an outage too.
    fields: dict[str, Any] = {"orphan_timeout": max(policy.orphan_timeout, named.get("outage", 0.0))}
    fields |= CLUSTER_DEFAULTS.get(cluster, {})
    milliseconds = {}
    for name, seconds in named.items():
        parent, _, field = SETTINGS[name].field.rpartition(".")
        if parent:
            milliseconds[field] = round(1000 * seconds)
        else:
            fields[field] = seconds
    return replace(
        policy,
        **fields,
        lighthouse=replace(policy.lighthouse, **milliseconds),
        hang_after_given=named.get("hang") == Policy.hang_after,
        save_within_given=named.get("save-within") == Policy.save_within,
    )
