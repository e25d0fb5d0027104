"""The parts of `slurm-ft check --training`, on this machine."""

from __future__ import annotations

import atexit
import os
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

from gpu_parts.common import PARTS, Needs, ensure, environment, require, single_row

from slurm_ft.training_check import PART_NAMES

NO_TIMEOUT = 1e6
"""scripts/dev/gpu_check limits the time of each part."""


def surveyed() -> tuple[Any, Any]:
    """Returns the check, and what it has found on this machine."""
    require("torch")
    from slurm_ft.training_check.check import CheckRequest, TrainingCheck
    from slurm_ft.training_check.launch import ScriptRunner

    os.environ.update(environment())
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    check = TrainingCheck(CheckRequest(ScriptRunner(sys.executable, (), NO_TIMEOUT), Path(folder), is_in_job=False))
    return check, check.survey()


def train(name: str, platform: str, size: int) -> str:
    from slurm_ft.training_check import parts, report

    check, site = surveyed()
    (result,) = check.results([parts.PARTS[name]], site)
    details = "; ".join(line.strip() for line in report.result_lines(result))
    ensure(not result.problems, details)
    if result.obstacle:
        raise Needs(details, "more")
    if not site.gpus:
        raise Needs(f"torch sees no GPU; on the CPU: {details}")
    return details


PARTS.update({f"{name} with kills": single_row(partial(train, name)) for name in PART_NAMES})
