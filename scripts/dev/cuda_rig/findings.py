"""Reads the gaps and violations that the processes on the rig have logged. runtime/findings.cpp writes them."""

from __future__ import annotations

from pathlib import Path

VARIABLE = "RIG_FINDINGS"
"""Names the file to which all processes append."""


def read(log: Path) -> list[str]:
    """Returns each distinct finding once, without its process. It begins with `gap: ` or `violation: `."""
    lines = log.read_text(errors="replace").splitlines() if log.exists() else []
    return list(dict.fromkeys(line.partition("]: ")[2] for line in lines if "]: " in line))
