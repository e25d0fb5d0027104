"""Decides which environment variables enter a container, and whether they override the image's."""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping

from slurm_ft import env
from slurm_ft.node.gpu_visibility import MASKS

HOST_ONLY = re.compile(
    r"PATH|LD_\w+|PYTHON(PATH|HOME|USERBASE|STARTUP|EXECUTABLE)|VIRTUAL_ENV\w*|_?CONDA_\w+|_CE_\w+|"
    r"MODULE\w*|LOADEDMODULES|_LMFILES_\w*|_*LMOD_\w+|BASH_\w+(%%)?|SHELL|PWD|OLDPWD|TMPDIR|HOSTNAME|"
    r"SSL_CERT_\w+|REQUESTS_CA_BUNDLE|CURL_CA_BUNDLE"
)
"""Variables that refer to the host's programs and files, and would be wrong in a container."""
SET_BY_AGENT = frozenset(item.name for item in env.VARIABLES if item.set_by in ("agent", "srun"))
"""Variables that the agent sets for a rank. They always override the image's values."""


def drop_host_variables(environment: Mapping[str, str], overrides: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment without HOST_ONLY variables, except those in the user's `overrides`."""
    return {name: value for name, value in environment.items() if name in overrides or not HOST_ONLY.fullmatch(name)}


def split_by_precedence(
    environment: Mapping[str, str], overrides: Mapping[str, str]
) -> tuple[dict[str, str], dict[str, str]]:
    """Splits an environment into the variables that the image may override and those that override the image."""
    masks = itertools.chain(*MASKS.values())
    forced_names = {*SET_BY_AGENT, *masks, *overrides, "no_proxy", "NO_PROXY"}
    forced = {name: value for name, value in environment.items() if name in forced_names or name.startswith("SLURM_")}
    return {name: value for name, value in environment.items() if name not in forced}, forced
