"""Part of a split module."""

from __future__ import annotations

import contextlib
import re
from dataclasses import replace

from slurm_ft.observe.status import Snapshot
from slurm_ft.paths import RunPaths

LAUNCHING = "LAUNCHING"
SAYS = re.compile(
    r"^srun: (?:Job \d+ step creation (?:temporarily|still) disabled, retrying \((.+)\)|Step created)", re.M
)
LOG_BYTES = 1 << 16


def with_srun_reasons(snapshot: Snapshot, paths: RunPaths) -> Snapshot:
    """The snapshot with srun's own words for each replica whose step is awaited."""
    rows = tuple(
        replace(row, reason=f"Slurm does not create its step yet: {words}")
        if row.state == LAUNCHING and (words := step_waits(paths, row.id))
        else row
        for row in snapshot.replicas
    )
    return replace(snapshot, replicas=rows)


def step_waits(paths: RunPaths, replica: int) -> str:
    """What the srun of the replica's newest step says last; '' when it waits for nothing."""
    steps = list(paths.step_log(replica, 0).parent.glob("step_*.log"))
    newest = max(steps, key=lambda path: int(path.stem.partition("_")[2] or 0), default=None)
    with contextlib.suppress(OSError):
        if newest is not None:
            with newest.open("rb") as file:
                file.seek(max(0, newest.stat().st_size - LOG_BYTES))
                found = SAYS.findall(file.read().decode(errors="replace"))
                return str(found[-1]) if found else ""
    return ""
