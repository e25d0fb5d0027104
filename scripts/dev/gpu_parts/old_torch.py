"""Lets the torchtitan 0.3 of a pack train dense models on torch 2.11 and 2.12. It edits the installed copies.

A pack cannot carry torch, and a borrowed machine may have an older one than torchtitan needs.

    old_torch.py SITE-PACKAGES
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from slurm_ft.train.patches.versions import titan_conflict

IMPORT = re.compile(r"^from torch\.distributed\.fsdp import (\([^)]*\)|.*)", re.MULTILINE)
MISSING = "DataParallelMeshDims"
"""Only annotations and the backend `full_dtensor` use it."""


def without_missing_name(statement: re.Match[str]) -> str:
    names = re.findall(r"\w+", statement[1])
    lines = [f"{name} = object" if name == MISSING else f"from torch.distributed.fsdp import {name}" for name in names]
    return "\n".join(lines)


def main(site: Path) -> None:
    for path in (site / "torchtitan").rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if MISSING in text:
            path.write_text(IMPORT.sub(without_missing_name, text), encoding="utf-8")
    with (site / "slurm_ft" / "train" / "patches" / "versions.py").open("a") as versions:
        versions.write("\nMIN_TORCH_FOR_TITAN[0, 3] = (2, 11)\n")
    print("torchtitan 0.3 was patched to import on this torch", file=sys.stderr)


if __name__ == "__main__" and titan_conflict():
    main(Path(sys.argv[1]))
