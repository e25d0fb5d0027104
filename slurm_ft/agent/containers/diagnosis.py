"""Explains why a container failed to start or cannot run ranks."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

OLDEST_PYTHON = (3, 10)


def check_compatibility(container_info: Mapping[str, Any], host_info: Mapping[str, Any]) -> str | None:
    """Returns why ranks cannot run in a container, or None. Both arguments come from `entrypoint.collect_info`."""
    version = tuple(container_info["python"])
    if version < OLDEST_PYTHON:
        return f"the image's Python is {'.'.join(map(str, version))}, but slurm-ft needs 3.10 or newer"
    if container_info["files"] == host_info["files"]:
        return "the command ran outside a container, which happens when Slurm has no oci.conf"
    if container_info["shm"] != host_info["shm"]:
        return "the container does not share the host's /dev/shm, which ranks need to communicate"
    return None


KNOWN_ERRORS = (
    (r"(?i)exec format error|architecture .* could not run", "the image is built for another CPU architecture"),
    (r"(?i)no such image|image not known|could not open image|manifest unknown|unauthorized|initializing source|"
     r"pinging container registry|failed to import", "cannot load the image: "),
    (r"python[\w.]*\W.*(not found|no such file)", "the image has no Python under the name used in the command"),
    (r"oci\.conf|RunTime\w+ never configured", "Slurm's oci.conf does not configure a container runtime"),
    (r"unrecognized option '--container-image", "Slurm's Pyxis plugin is not installed"),
    (r"^slurm-ft: ", ""),
)  # fmt: skip
"""Patterns in the output of a runtime or the entrypoint, each with an explanation. The matching line is appended to
an explanation that is empty or ends in a colon."""


def explain_start_failure(output: str, code: int) -> str:
    """Returns a one-line explanation of a failed container start, given the runtime's output and exit code."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    for pattern, meaning in KNOWN_ERRORS:
        matches = [line for line in lines if re.search(pattern, line)]
        if not matches:
            continue
        quotes_line = not meaning or meaning.endswith(": ")
        if quotes_line:
            return meaning + re.sub(r"^(slurm-ft|Error|FATAL): +", "", matches[0])
        return meaning
    return lines[-1] if lines else f"the container runtime exited with code {code}"
