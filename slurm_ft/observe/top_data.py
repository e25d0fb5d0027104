"""Part of a split module."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from slurm_ft import event_log
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_int, get_number, occurred_at
from slurm_ft.errors import RunFolderError
from slurm_ft.files import read_json
from slurm_ft.observe import explain, ledger, liveness, runs, status
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.jobs import describe_job, job_of
from slurm_ft.observe.status import Snapshot
from slurm_ft.observe.step_creation import with_srun_reasons
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient, cluster_of

ASK_SECONDS = 60.0
"""Between two questions to Slurm."""
RATE_SECONDS = 60
KEPT = 5000
SHOWN_INCIDENTS = 4


class Trend:
    """Steps and tokens by second, and losses by step: of what a log ends with, and of what comes."""

    def __init__(self) -> None:
        self.steps: dict[int, float] = {}
        self.tokens: dict[int, float] = {}
        self._losses: dict[int, tuple[float, int]] = {}
        self._known: dict[int, int] = {}
        self._sum = 0

    @property
    def losses(self) -> tuple[tuple[int, float], ...]:
        """The mean of each step."""
        return tuple((step, total / count) for step, (total, count) in sorted(self._losses.items()))

    def take(self, news: Iterable[Event]) -> None:
        for event in news:
            for replicas, t, step, loss, tokens in _told(event):
                self.add(t, step, loss, dict.fromkeys(replicas, tokens))

    def add(self, t: float, step: int | None, loss: float | None, tokens: Mapping[int, int | None]) -> None:
        """What these replicas had reached at a time."""
        second = int(t)
        if step is not None:
            self.steps[second] = max(step, self.steps.get(second, 0))
            if loss is not None and math.isfinite(loss):
                total, count = self._losses.get(step, (0.0, 0))
                self._losses[step] = total + loss, count + 1
        known = {replica: count for replica, count in tokens.items() if count is not None}
        self._sum += sum(max(0, count - self._known.get(replica, count)) for replica, count in known.items())
        self._known |= known
        if known:
            self.tokens[second] = self._sum
        for series in (self.steps, self.tokens, self._losses):
            if len(series) > KEPT:
                del series[next(iter(series))]


def _told(event: Event) -> Iterator[tuple[tuple[int, ...], float, int | None, float | None, int | None]]:
    """Replicas, time, training step, loss and tokens."""
    data = event.data
    if event.kind is Kind.COMMITS:
        for replicas, told in from_record(event):
            first, last = told.train or (None, None)
            yield replicas, told.began, first, None, None
            yield replicas, told.ended, last, told.loss, told.tokens
    elif event.kind in (Kind.COMMIT, Kind.PROGRESS) and event.replica is not None:
        step = get_int(data, "train_step" if event.kind is Kind.COMMIT else "step")
        yield (event.replica,), occurred_at(event), step, get_number(data, "loss"), get_int(data, "tokens")


def rate(points: Mapping[int, float]) -> float | None:
    """How much more there was a second, of late; None where too little is known."""
    newest = max(points, default=0)
    first = min((second for second in points if second >= newest - RATE_SECONDS), default=newest)
    return max(0.0, points[newest] - points[first]) / (newest - first) if newest > first else None


@dataclass(frozen=True)
class View:
    """All that the screen shows, as it was at one moment."""

    now: float
    snapshot: Snapshot
    alive: bool | None = None
    time_left: float | None = None
    goodput: float | None = None
    steps_a_second: float | None = None
    tokens_a_second: float | None = None
    losses: tuple[tuple[int, float], ...] = ()
    incidents: tuple[Incident, ...] = ()
    notes: tuple[str, ...] = ()


class Watch:
    """Reads on in a run folder. One thread at a time."""

    def __init__(self, paths: RunPaths, now: Callable[[], float] = time.time) -> None:
        self.paths, self._now = paths, now
        self._policy, _ = runs.policy_of(paths)
        self._trend = Trend()
        self._log: event_log.Follower | None = None
        self._asked, self._ends, self._queue = -math.inf, math.inf, ""
        self._lock = threading.Lock()

    def look(self) -> View:
        with self._lock:
            now = self._now()
            self._read_on()
            snapshot = self._snapshot(now)
            alive = liveness.is_alive(self.paths, snapshot, now)
            self._ask_slurm(snapshot, now)
            late = liveness.stale_warning(self.paths, snapshot, now, alive)
            return View(
                now=now,
                snapshot=snapshot,
                alive=alive,
                time_left=self._ends - now if snapshot.ended is None and self._ends < math.inf else None,
                goodput=measure(self._ledger).percent,
                steps_a_second=rate(self._trend.steps),
                tokens_a_second=rate(self._trend.tokens),
                losses=self._trend.losses,
                incidents=tuple(self._ledger.incidents.all[-SHOWN_INCIDENTS:]),
                notes=tuple(filter(None, (self._queue, late, *snapshot.problems))),
            )

    def _read_on(self) -> None:
        if self._log is None:
            self._ledger, self._log = ledger.read(self.paths)
            self._trend.take(event_log.read_before(self.paths.events, self._log.position))
        news = self._log.poll()
        self._ledger.take(news)
        self._trend.take(news)

    def _snapshot(self, now: float) -> Snapshot:
        """What the events lead to, with the figures of `state.json`: while all goes well an event comes each minute."""
        found = status.from_ledger(self._ledger, now, self._policy)
        with contextlib.suppress(RunFolderError):
            newest = status.from_state(read_json(self.paths.state))
            found = status.with_measured(found, newest)
            if newest.t is not None and newest.ended is None:
                at_newest = [row.loss for row in newest.replicas if row.loss is not None and row.step == newest.step]
                loss = sum(at_newest) / len(at_newest) if at_newest else None
                self._trend.add(newest.t, newest.step, loss, {row.id: row.tokens for row in newest.replicas})
        return with_srun_reasons(runs.with_name(found, self.paths), self.paths)

    def _ask_slurm(self, snapshot: Snapshot, now: float) -> None:
        """For how long the job has time, or why it waits."""
        if snapshot.ended is not None or now - self._asked < ASK_SECONDS:
            return
        self._asked, self._queue = now, ""
        if snapshot.started is None:
            self._queue = describe_job(self.paths, snapshot)
        elif job := job_of(self.paths, snapshot):
            answer = SlurmClient(cluster=cluster_of(os.environ)).job(job)
            if isinstance(answer, JobView) and isinstance(answer.time_left, int):
                self._ends = now + answer.time_left

    def explain(self, replica: int) -> list[str]:
        """What `slurm-ft explain` says of a replica."""
        with self._lock:
            now = self._now()
            snapshot = self._snapshot(now)
            alive = liveness.is_alive(self.paths, snapshot, now)
            one = status.select(snapshot, str(replica))
            explained = explain.explain(one, self._ledger, now, self._policy, alive)
            return explain.lines(explained, one, self._policy, alive)
