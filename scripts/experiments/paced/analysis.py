"""Computes the goodput of a rehearsal and the cost of its faults, from the ranks' own records.

Goodput is defined as in `slurm-ft report`: the time of the work that reached the model, including its usual
synchronization, over the time of all replicas.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from dataclasses import dataclass
from statistics import fmean, median  # noqa: TID251
from typing import Any

Row = dict[str, Any]
SCALED_REPLICAS = 16
TOKENS_PER_STEP = 8


@dataclass
class Interval:
    """The time between two commits. `work` has the seconds of each replica whose training the second includes.

    It `is_disturbed` if it has a new quorum, or if a replica serves its state.
    """

    began: float
    ended: float
    work: list[float]
    is_disturbed: bool

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    @property
    def overhead(self) -> float:
        return self.seconds - max(self.work, default=0.0)

    def stall(self, usual_overhead: float) -> float:
        return self.overhead - usual_overhead if self.is_disturbed else 0.0


def kept_steps(commit: Row, sync_steps: int) -> int:
    """A heal discards a replica's own steps. Those beyond one interval were rolled back."""
    return 0 if commit["healed"] else min(commit["steps"], sync_steps)


def kept_work(commit: Row, sync_steps: int) -> float:
    return commit["work"] * kept_steps(commit, sync_steps) / max(commit["steps"], 1)


def trained_tokens(commits: list[Row], sync_steps: int) -> int:
    return TOKENS_PER_STEP * sum(kept_steps(commit, sync_steps) for commit in commits)


class Analysis:
    """Covers a trace from its first commit to its mark "end". Each fault is charged with the time until the next."""

    def __init__(self, trace: list[Row], replicas: int, sync_steps: int) -> None:
        self._replicas = replicas
        self._sync_steps = sync_steps
        self._end = next(row["t"] for row in trace if row["kind"] == "end")
        self._rows: dict[str, list[Row]] = defaultdict(list)
        for row in trace:
            if row["t"] <= self._end:
                self._rows[row["kind"]].append(row)
        self._faults = self._rows["fault"]
        self._by_step: dict[int, list[Row]] = defaultdict(list)
        for row in self._rows["commit"]:
            self._by_step[row["sync_step"]].append(row)
        self._intervals = [self._interval(*pair) for pair in itertools.pairwise(self._by_step.values())]
        early = self._between(0, self._faults[0]["t"])
        self._quiet = [each for each in early if len(each.work) == replicas and not each.is_disturbed]
        self._sync_seconds = fmean(each.overhead for each in self._quiet)

    def _interval(self, before: list[Row], after: list[Row]) -> Interval:
        work = [kept_work(row, self._sync_steps) for row in after if not row["healed"]]
        began, ended = (median(row["t"] for row in rows) for rows in (before, after))
        is_disturbed = any(row["profile"].keys() & {"setup", "checksum"} for row in after)
        return Interval(began, ended, work, is_disturbed)

    def _between(self, began: float, ended: float) -> list[Interval]:
        return [each for each in self._intervals if began < each.ended <= ended]

    def _replica_seconds(self, intervals: list[Interval]) -> float:
        return self._replicas * sum(each.seconds for each in intervals)

    def _usual_overhead(self, window: list[Interval]) -> float:
        """The baseline is from the same minutes, because the machine's load may change."""
        return median([each.overhead for each in window if not each.is_disturbed] or [self._sync_seconds])

    def _stall(self, window: list[Interval]) -> float:
        usual = self._usual_overhead(window)
        return sum(each.stall(usual) for each in window)

    def _lost(self, intervals: list[Interval], usual_overhead: float) -> float:
        """Returns the replica-seconds of stalls and of absent replicas."""
        useful = sum(len(each.work) * (each.seconds - each.stall(usual_overhead)) for each in intervals)
        return self._replica_seconds(intervals) - useful

    def _cost(self, windows: list[list[Interval]], every: float) -> dict[str, Any]:
        """Averages the faults of one kind, given the intervals that follow each.

        The stall is what the survivors lose. The absence is the training that they do without the failed replica. Only
        its share shrinks with more replicas.
        """
        stalls = list(map(self._stall, windows))
        intervals = list(itertools.chain.from_iterable(windows))
        missed = sum(self._replicas - len(each.work) for each in intervals)
        absence = missed * fmean(each.seconds for each in self._quiet) / len(windows)
        lost = sum(self._lost(window, self._usual_overhead(window)) for window in windows)
        scaled_loss = (fmean(stalls) + absence / SCALED_REPLICAS) / every
        return {
            "stalls": [round(stall, 1) for stall in stalls],
            "stall_seconds": round(fmean(stalls), 1),
            "absence_seconds": round(absence, 1),
            "goodput": round(1 - lost / self._replica_seconds(intervals), 4),
            "scaled_goodput": round(max(1 - scaled_loss, 0), 4),
        }

    def _costs(self, every: float) -> dict[str, Any]:
        """The cost is None if the replicas did not all train again."""
        windows: dict[str, list[list[Interval]]] = defaultdict(list)
        ends = [fault["t"] for fault in self._faults[1:]] + [self._end]
        for fault, end in zip(self._faults, ends, strict=True):
            windows[fault["fault"]].append(self._between(fault["t"], end))
        return {kind: self._cost(each, every) if self._recovers(each[-1]) else None for kind, each in windows.items()}

    def _recovers(self, window: list[Interval]) -> bool:
        after_fault = itertools.dropwhile(lambda each: not each.is_disturbed, window)
        return any(len(each.work) == self._replicas for each in after_fault)

    def _intervals_lost(self) -> int:
        """A process is healthy from its first commit. It loses an interval if it heals again, or repeats steps."""
        first: dict[int, Row] = {}
        healthy = [row for row in self._rows["commit"] if first.setdefault(row["pid"], row) is not row]
        return sum(kept_steps(row, self._sync_steps) < row["steps"] for row in healthy)

    def compare(self, reported: dict[str, float]) -> dict[str, float]:
        """Returns the goodput of `slurm-ft report`, and the same from the ranks' records.

        Both count the time before the first commit as useful.
        """
        lost = self._lost(self._intervals, self._sync_seconds)
        return {"report": round(reported["percent"] / 100, 4), "ranks": round(1 - lost / reported["possible"], 4)}

    def summary(self, every: float) -> dict[str, Any]:
        """`scaled_goodput` is for SCALED_REPLICAS, with a fault of that kind in `every` seconds."""
        restarts = sum(row["t"] > self._faults[0]["t"] for row in self._rows["start"])
        quiet_work = sum(sum(each.work) for each in self._quiet)
        return {
            "share_outside_passes": round(1 - quiet_work / self._replica_seconds(self._quiet), 4),
            "sync_seconds": round(self._sync_seconds, 2),
            "faults": len(self._faults),
            "costs": self._costs(every),
            "healthy_intervals_lost": self._intervals_lost(),
            "unplanned_restarts": max(restarts - len(self._faults), 0),
            "replicas_equal": all(len({row["digest"] for row in rows}) == 1 for rows in self._by_step.values()),
        }
