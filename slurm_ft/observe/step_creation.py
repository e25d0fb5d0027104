"""Reads from srun's output why Slurm has not created a job step yet."""

from __future__ import annotations

import re
from dataclasses import replace

from slurm_ft.observe.status import RunStatus
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.files import read_log

LAUNCHING = "LAUNCHING"
SRUN_MESSAGE = re.compile(
    r"^srun: (?:Job \d+ step creation (?:temporarily|still) disabled, retrying \((.+)\)|Step created"
    r"|StepId=\S+ (?:(queued)|started)$)",
    re.M,
)
"""From Slurm 26.11 on, srun says `queued` and `started` if the resources are busy."""
LOG_BYTES = 1 << 16


def with_srun_reasons(status: RunStatus, paths: RunPaths) -> RunStatus:
    """Uses srun's message as the reason of each replica that is waiting for its job step."""
    rows = []
    for row in status.replicas:
        reason = _retry_reason(paths, row.id) if row.state == LAUNCHING else None
        if reason:
            row = replace(row, reason=f"waiting for Slurm to create the job step: {reason}")
        rows.append(row)
    return replace(status, replicas=tuple(rows))


def _retry_reason(paths: RunPaths, replica: int) -> str | None:
    """Returns why srun is retrying to create the replica's latest job step, or None if it is not retrying."""
    logs = list(lookup.glob(paths.step_log(replica, 0).parent, "step_*.log"))
    if not logs:
        return None
    newest = max(logs, key=lambda path: int(path.stem.partition("_")[2] or 0))
    messages = SRUN_MESSAGE.findall(read_log(newest, -LOG_BYTES))
    if not messages:
        return None
    reason, queued = messages[-1]  # both are empty once the job step exists
    if queued:
        return "it is queued until its resources are free"
    return str(reason) or None
