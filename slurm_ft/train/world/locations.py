"""Tells the user's own files from those of the system and of installed packages."""

from __future__ import annotations

import os

STANDARD_LIBRARY = os.path.dirname(os.__file__)
OWN_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


def is_installed(path: str) -> bool:
    """Returns whether an absolute path belongs to Python, to slurm-ft or to an installed package."""
    is_package = "/site-packages/" in path or "/dist-packages/" in path
    return is_package or path.startswith((f"{STANDARD_LIBRARY}/", f"{OWN_PACKAGE}/", "<frozen "))
