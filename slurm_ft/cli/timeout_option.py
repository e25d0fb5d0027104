"""Applies `--timeout NAME=DURATION` and the settings table `[timeouts]` to a Policy."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from slurm_ft.core.spec import Policy
from slurm_ft.core.timeout_settings import SETTINGS, parse_timeout
from slurm_ft.settings import config
from slurm_ft.settings.defaults import with_named_timeouts
from slurm_ft.settings.option_types import Quantity

TIMEOUT = Quantity("timeout", lambda text: "{}={}".format(*parse_timeout(text)))
"""Validates the option and keeps it a string, which `submit SCRIPT` passes on to the job."""


def with_timeouts(policy: Policy, options: Mapping[str, Any], cluster: str) -> Policy:
    """Returns `policy` with the timeouts from the settings, from options such as `--hang-after`, and from `--timeout`,
    in ascending precedence."""
    named = {name: item.value for name, item in config.settings(os.environ, Path.cwd()).timeouts.items()}
    named |= {name: options[item.field] for name, item in SETTINGS.items() if options.get(item.field) is not None}
    named |= dict(map(parse_timeout, options["timeouts"]))
    return with_named_timeouts(policy, named, cluster)
