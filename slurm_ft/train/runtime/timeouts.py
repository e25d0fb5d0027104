"""Reads the run's timeouts, which the agent passes to each rank.

The hooks import this module, so it must load in any Python that a rank may use (../bootstrap.py).
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping

TIMEOUTS = "SLURM_FT_TIMEOUTS"


def default_timeouts(environ: Mapping[str, str] = os.environ) -> dict[str, float]:
    """Returns the run's default timeouts in seconds, by torchft's argument names. Empty outside a run."""
    return dict(json.loads(environ.get(TIMEOUTS) or "{}"))
