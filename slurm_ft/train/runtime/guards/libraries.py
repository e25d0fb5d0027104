"""Refuses a training whose libraries lack a private name that slurm-ft needs.

Many such names are used only after a failure, or read with a default. So a renamed one would otherwise show at the
first dead link, or not at all.
"""

from __future__ import annotations

import sys

from slurm_ft.train.notices import warn
from slurm_ft.train.patches.private_names import FOR_DIAGNOSES, NEEDED, missing
from slurm_ft.train.patches.versions import describe_supported, find_version, is_newer
from slurm_ft.train.runtime.refusal import refuse


def check_libraries() -> None:
    """Refuses to train if an imported module lacks a name that is needed, and warns of the others.

    torchft is checked in any version, because a source checkout has no reliable one. torch and torchtitan are checked
    only if they are newer than the supported ones: those have passed the tests, or never had the feature.
    """
    for package in ("torchft", "torch", "torchtitan"):
        if package not in sys.modules or not (package == "torchft" or is_newer(package)):
            continue
        subject = f"{package} version {find_version(package)} lacks"
        if names := missing(FOR_DIAGNOSES, package):
            warn(f"{package}_names", f"{subject} {', '.join(names)}, so a hang may leave no flight records")
        if names := missing(NEEDED, package):
            refuse(
                f"{subject} {', '.join(names)}, without which slurm-ft cannot recover correctly",
                f"install a release that slurm-ft supports, which are {describe_supported(package)}",
            )
