from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

OLDEST_PYTHON = (3, 10)


def check_compatibility(facts: Mapping[str, Any], here: Mapping[str, Any]) -> str:
    """What stands against a container that has told this of itself, in words; `here` is the same of the host."""
    version = tuple(facts["python"])
    if version < OLDEST_PYTHON:
        return f"the image's Python is {'.'.join(map(str, version))}, and slurm-ft needs 3.10 or newer there"
    if facts["files"] == here["files"]:
        return "its runtime has started no container; Slurm does so where its oci.conf is missing"
    if facts["shm"] != here["shm"]:
        return "the container hides the host's /dev/shm, by which the processes of a host talk"
    return ""


KNOWN_ERRORS = (
    (r"(?i)exec format error|architecture .* could not run", "the image is made for another processor"),
    (r"(?i)no such image|image not known|could not open image|manifest unknown|unauthorized|initializing source|"
     r"pinging container registry|failed to import", "the image cannot be had: "),
    (r"python[\w.]*\W.*(not found|no such file)", "the image has no Python of the name that the command begins with"),
    (r"oci\.conf|RunTime\w+ never configured", "Slurm has no runtime for containers here: its oci.conf lacks one"),
    (r"unrecognized option '--container-image", "Slurm has no Pyxis here"),
    (r"^slurm-ft: ", ""),
)  # fmt: skip
"""What runtimes and entrypoint.py print, and what it means; with a colon or nothing, what was printed follows."""


def explain_start_failure(printed: str, code: int) -> str:
    """Why a container has not come up, from what its runtime has printed."""
    lines = [line.strip() for line in printed.splitlines() if line.strip()]
    for pattern, meaning in KNOWN_ERRORS:
        if found := next((line for line in lines if re.search(pattern, line)), ""):
            return meaning + (re.sub(r"^(slurm-ft|Error|FATAL): +", "", found) if meaning[-2:] in ("", ": ") else "")
    return lines[-1] if lines else f"its runtime exited with code {code}"
