"""Computes what the faults of a rehearsal cost the healthy replicas, from its trace."""

from __future__ import annotations

import itertools
from collections import defaultdict
from statistics import median  # noqa: TID251
from typing import Any

Row = dict[str, Any]


def summarize(trace: list[Row], sync_steps: int) -> dict[str, Any]:
    """A process counts as healthy from its first commit. Its interval is lost if it is healed again, or if a commit
    follows more than `sync_steps` training steps.

    The overhead of an interval is its duration minus the computing time of the slowest healthy replica. What exceeds
    the median overhead before the first fault is the cost of the faults.
    """
    faults = [row for row in trace if row["kind"] == "fault"]
    commits = [row for row in trace if row["kind"] == "commit"]
    first: dict[int, Row] = {}
    by_step: dict[int, list[Row]] = defaultdict(list)
    for row in commits:
        first.setdefault(row["pid"], row)
        by_step[row["sync_step"]].append(row)
    healthy = [row for row in commits if row is not first[row["pid"]]]
    end = next(row["t"] for row in trace if row["kind"] == "recovered")
    quiet = []
    disturbed = []
    for before, after in itertools.pairwise(by_step.values()):
        began, ended = (median(row["t"] for row in rows) for rows in (before, after))
        # Steps that were trained twice are overhead.
        work = [row["work"] * min(1, sync_steps / row["steps"]) for row in after if row in healthy]
        if work and ended <= end:
            (quiet if ended < faults[0]["t"] else disturbed).append(ended - began - max(work))
    extra = [seconds - median(quiet) for seconds in disturbed]

    def absence(fault: Row) -> float:
        back = (row["t"] for row in first.values() if row["replica"] == fault["replica"] and row["t"] > fault["t"])
        return float(next(back) - fault["t"])

    return {
        "faults": len(faults),
        "intervals": len(disturbed),
        "healthy_intervals_lost": sum(row["healed"] or row["steps"] > sync_steps for row in healthy),
        "unplanned_restarts": sum(row["kind"] == "start" and faults[0]["t"] < row["t"] < end for row in trace)
        - len(faults),
        "replicas_equal": all(len({row["digest"] for row in rows}) == 1 for rows in by_step.values()),
        "sync_seconds": round(median(quiet), 1),
        "survivor_seconds_per_fault": round(sum(extra) / len(faults), 1),
        "worst_interval_seconds": round(max(extra), 1),
        "median_absence_seconds": round(median(map(absence, faults)), 1),
    }
