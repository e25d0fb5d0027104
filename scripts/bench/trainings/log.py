"""Computes recovery times, survivors' losses and goodput from the trainer's log."""

from __future__ import annotations

import itertools
import json
import statistics  # noqa: TID251
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Line:
    """One line of the log; `t` is CLOCK_MONOTONIC, and `cpu` the CPU time of its thread, in seconds."""

    t: float
    pid: int
    replica: int
    what: str
    step: int
    cpu: float = 0.0


def read(path: Path) -> list[Line]:
    """Returns the complete lines sorted by time, or [] if the log does not exist yet."""
    try:
        text = path.read_text()
    except FileNotFoundError:
        return []
    lines: list[Line] = []
    for line in text.splitlines():
        try:
            lines.append(Line(**json.loads(line)))
        except (ValueError, TypeError):
            continue  # being written
    return sorted(lines, key=lambda line: line.t)


@dataclass(frozen=True)
class Recovery:
    """The stages of one recovery in seconds after the kill. A stage that was not observed is None."""

    detected: float | None
    relaunched: float | None
    joined: float | None
    met: float | None
    averaged: float | None
    committed: float | None
    step: float | None
    """The killed replica's step time before the kill."""
    survivors_lost_s: float
    survivors_lost_steps: int


def recovery(lines: Sequence[Line], victim: int, killed: float, detected: float | None, window: int) -> Recovery:
    """Returns one recovery. Survivors' losses are measured over the `window` steps after the kill."""
    before = {line.pid for line in lines if line.t <= killed}

    def first(what: str) -> float | None:
        times = (x.t - killed for x in lines if x.replica == victim and x.what == what and x.pid not in before)
        return next(times, None)

    survivors = sorted({line.replica for line in lines} - {victim})
    losses = [survivor_loss(lines, replica, killed, window) for replica in survivors]
    relaunched = first("born")
    return Recovery(
        detected=detected,
        relaunched=None if relaunched is None else max(relaunched, 0.0),
        joined=first("joined"),
        met=first("met"),
        averaged=first("step"),
        committed=first("commit"),
        step=median_interval(
            line.t for line in lines if line.replica == victim and line.what == "step" and line.t <= killed
        ),
        survivors_lost_s=max((seconds for seconds, _ in losses), default=0.0),
        survivors_lost_steps=max((steps for _, steps in losses), default=0),
    )


def median_interval(times: Iterable[float]) -> float | None:
    """Returns None for fewer than two times."""
    between = [b - a for a, b in itertools.pairwise(times)]
    return statistics.median(between) if between else None


def survivor_loss(lines: Sequence[Line], replica: int, killed: float, window: int) -> tuple[float, int]:
    """Returns the survivor's delay in seconds after `window` more steps, relative to its earlier step time, and the
    number of steps that it repeated."""
    steps = [line for line in lines if line.replica == replica and line.what == "step"]
    reached: dict[int, float] = {}
    for line in steps:
        reached.setdefault(line.step, line.t)
    completed = [line.step for line in steps if line.t <= killed]
    if len(completed) < 3:
        return 0.0, 0
    last = max(completed)
    times = [reached[step] for step in sorted(reached) if step <= last]
    step_time = median_interval(times[-window - 1 :]) or 0.0
    target = min(last + window, max(reached))
    behind = reached[target] - reached[last] - (target - last) * step_time
    after = [line.step for line in steps if line.t > killed and line.step <= target]
    repeated = len(after) - len({step for step in after if step > last})
    return max(behind, 0.0), repeated


def useful_steps(lines: Iterable[Line]) -> int:
    """Counts the committed steps of all replicas, including steps that a new process restored from the keeper. A step
    that is repeated after resuming from a checkpoint counts once. If a commit's number differs from the last step, the
    replica has healed from a peer and its own steps are lost."""
    completed = set[tuple[int, int]]()
    open_steps = dict[int, list[int]]()
    newest = dict[int, int]()
    for line in lines:
        if line.what == "restored":
            before = open_steps.pop(newest.get(line.replica, line.pid), [])
            open_steps[line.pid] = [step for step in before if step <= line.step]
        elif line.what == "step":
            open_steps.setdefault(line.pid, []).append(line.step)
            newest[line.replica] = line.pid
        elif line.what == "commit":
            steps = open_steps.pop(line.pid, [])
            if steps and steps[-1] == line.step:
                completed.update((line.replica, step) for step in steps)
    return len(completed)


@dataclass(frozen=True)
class Whole:
    """A complete run: the seconds from its first step to its end, its useful steps, its number of faults, and the
    median step time of replica 0, which is never killed."""

    seconds: float
    steps: int
    faults: int
    step: float | None

    @property
    def rate(self) -> float:
        return self.steps / self.seconds


def whole(lines: Sequence[Line], faults: int) -> Whole:
    """Raises ValueError when the run has no step or no end."""
    begin = next((line.t for line in lines if line.what == "step"), None)
    ends = [line.t for line in lines if line.what == "end"]
    if begin is None or not ends:
        raise ValueError("the run did not finish")
    step = median_interval(line.t for line in lines if line.replica == 0 and line.what == "step")
    return Whole(max(ends) - begin, useful_steps(lines), faults, step)


def middle(values: Iterable[Any]) -> tuple[float, float, float] | None:
    """Returns the median, minimum and maximum of the values that are not None."""
    samples = [float(value) for value in values if value is not None]
    return (statistics.median(samples), min(samples), max(samples)) if samples else None
