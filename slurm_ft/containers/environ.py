from __future__ import annotations

import itertools
import re
from collections.abc import Mapping

from slurm_ft import env
from slurm_ft.gpu_visibility import MASKS

HOST_ONLY = re.compile(
    r"PATH|LD_\w+|PYTHON(PATH|HOME|USERBASE|STARTUP|EXECUTABLE)|VIRTUAL_ENV\w*|_?CONDA_\w+|_CE_\w+|"
    r"MODULE\w*|LOADEDMODULES|_LMFILES_\w*|_*LMOD_\w+|BASH_\w+(%%)?|SHELL|PWD|OLDPWD|TMPDIR|HOSTNAME|"
    r"SSL_CERT_\w+|REQUESTS_CA_BUNDLE|CURL_CA_BUNDLE"
)
"""Variables that speak of the host's programs and files: in the container they would be wrong."""
SET_BY_AGENT = frozenset(item.name for item in env.VARIABLES if item.set_by in ("agent", "srun"))
"""Those that no image can know better."""


def drop_host_variables(environment: Mapping[str, str], chosen: Mapping[str, str]) -> dict[str, str]:
    """What of a rank's environment is right in a container, too. What the user has `chosen` is."""
    return {name: value for name, value in environment.items() if name in chosen or not HOST_ONLY.fullmatch(name)}


def split_by_precedence(
    environment: Mapping[str, str], chosen: Mapping[str, str]
) -> tuple[dict[str, str], dict[str, str]]:
    """The variables that the image's own win over, and those that win over the image's."""
    masks = itertools.chain(*MASKS.values())
    ours = {*SET_BY_AGENT, *masks, *chosen, "no_proxy", "NO_PROXY"}
    own = {name: value for name, value in environment.items() if name in ours or name.startswith("SLURM_")}
    return {name: value for name, value in environment.items() if name not in own}, own
