"""Ends a rank whose restart would not continue the same training. Needs only the standard library."""

from __future__ import annotations

import os
import sys
from typing import NoReturn

from slurm_ft.errors import EXIT_PERMANENT


def refuse(cause: str, hint: str) -> NoReturn:
    """Ends this process at once. An exception would run the script's handlers, which may write a checkpoint."""
    print(f"slurm-ft: cannot continue the training: {cause}; {hint}", file=sys.stderr, flush=True)
    os._exit(EXIT_PERMANENT)
