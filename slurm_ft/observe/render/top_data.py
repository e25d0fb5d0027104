"""Collects the data that `slurm-ft top` displays."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace

from slurm_ft.core.events import Event
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import explain, joined_jobs, ledger, liveness, policy, runs, status, story, training
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.jobs import QUERY_INTERVAL, describe_job, job_of, with_queue
from slurm_ft.observe.pace import samples
from slurm_ft.observe.runs import with_srun_reasons
from slurm_ft.observe.status import RunStatus
from slurm_ft.observe.training import Training
from slurm_ft.run_folder import event_log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient, cluster_of
from slurm_ft.util.files import read_json

RATE_SECONDS = 60
MAX_HISTORY = 5000
SHOWN_INCIDENTS = 4


class Trend:
    """Recent history of a run: training steps by second, and losses by training step."""

    def __init__(self) -> None:
        self.steps: dict[int, float] = {}
        self._losses: dict[int, tuple[float, int]] = {}

    @property
    def losses(self) -> tuple[tuple[int, float], ...]:
        """The mean loss at each training step."""
        return tuple((step, total / count) for step, (total, count) in sorted(self._losses.items()))

    def take(self, events: Iterable[Event]) -> None:
        for event in events:
            for t, step, loss in samples(event):
                self.add(t, step, loss)

    def add(self, t: float, step: int | None, loss: float | None) -> None:
        """Records the progress at time `t`."""
        second = int(t)
        if step is not None:
            self.steps[second] = max(step, self.steps.get(second, 0))
            if loss is not None and math.isfinite(loss):
                total, count = self._losses.get(step, (0.0, 0))
                self._losses[step] = total + loss, count + 1
        for series in (self.steps, self._losses):
            if len(series) > MAX_HISTORY:
                del series[next(iter(series))]


def rate(points: Mapping[int, float]) -> float | None:
    """Returns the increase per second over the last RATE_SECONDS, or None if there are too few points."""
    newest = max(points, default=0)
    first = min((second for second in points if second >= newest - RATE_SECONDS), default=newest)
    return max(0.0, points[newest] - points[first]) / (newest - first) if newest > first else None


@dataclass(frozen=True)
class View:
    """The data for one refresh of the screen."""

    now: float
    status: RunStatus
    alive: bool | None = None
    time_left: float | None = None
    goodput: float | None = None
    steps_per_second: float | None = None
    tokens_per_second: float | None = None
    losses: tuple[tuple[int, float], ...] = ()
    incidents: tuple[Incident, ...] = ()
    notes: tuple[str, ...] = ()
    training: Training = field(default_factory=Training)


class Watch:
    """Reads a run folder incrementally. Thread-safe."""

    def __init__(self, paths: RunPaths, now: Callable[[], float] = time.time) -> None:
        self.paths = paths
        self._now = now
        self._policy, _ = runs.policy_of(paths)
        self._trend = Trend()
        self._log: event_log.Follower | None = None
        self._queried_at = -math.inf
        self._ends = math.inf
        self._queue = ""
        self._queried = RunStatus(None)
        self._lock = threading.Lock()

    def poll(self) -> View:
        with self._lock:
            now = self._now()
            self._catch_up()
            run_status = self._read_status(now)
            alive = liveness.is_alive(self.paths, run_status, now)
            run_status = self._with_queue(run_status, now)
            stale = liveness.stale_warning(self.paths, run_status, now, alive)
            summary = training.summarize(self._ledger, run_status, alive)
            is_dead = run_status.state(alive) == "DEAD"
            title = "jobs" if run_status.is_shared else "further jobs"
            further_jobs = joined_jobs.summary_lines(run_status.joined_jobs, title)
            return View(
                now=now,
                status=run_status,
                alive=alive,
                time_left=self._ends - now if run_status.ended is None and self._ends < math.inf else None,
                training=summary,
                goodput=measure(self._ledger).percent if summary.has_failed or summary.lost.at_least else None,
                steps_per_second=rate(self._trend.steps),
                tokens_per_second=(rate(self._trend.steps) or 0) * self._tokens_per_step(run_status) or None,
                losses=self._trend.losses,
                incidents=tuple(
                    story.as_shown(each, is_dead) for each in self._ledger.incidents.all[-SHOWN_INCIDENTS:]
                ),
                notes=tuple(filter(None, (self._queue, stale, *run_status.problems, *further_jobs))),
            )

    def _tokens_per_step(self, run_status: RunStatus) -> float:
        """Returns what a training step adds to the model now."""
        rows = [row for row in run_status.replicas if row.state in ("TRAINING", "FINISHED", "DONE")]
        if batch_tokens := self._ledger.counter.batch_tokens:
            return batch_tokens * len(run_status.replicas if self._ledger.sessions[-1].exact_data else rows)
        return sum(row.tokens / row.step for row in rows if row.tokens and row.step)

    def _catch_up(self) -> None:
        if self._log is None:
            self._ledger, self._log = ledger.read(self.paths)
            self._trend.take(event_log.read_before(self.paths.events, self._log.position))
        events = self._log.poll()
        self._ledger.take(events)
        self._trend.take(events)

    def _read_status(self, now: float) -> RunStatus:
        """Returns the status from the event log, updated from `state.json`: in steady state, events lag up to a
        minute."""
        run_status = status.from_ledger(self._ledger, now, self._policy)
        with contextlib.suppress(RunFolderError):
            newest = status.from_state(read_json(self.paths.state))
            run_status = status.with_measured(run_status, newest)
            if newest.t is not None and newest.ended is None:
                at_newest = [row.loss for row in newest.replicas if row.loss is not None and row.step == newest.step]
                loss = sum(at_newest) / len(at_newest) if at_newest else None
                self._trend.add(newest.t, newest.step, loss)
        return with_srun_reasons(runs.with_name(run_status, self.paths), self.paths)

    def _with_queue(self, run_status: RunStatus, now: float) -> RunStatus:
        """Queries Slurm when a job starts or ends, and otherwise once per QUERY_INTERVAL."""
        has_changed = (len(run_status.jobs), run_status.ended) != (len(self._queried.jobs), self._queried.ended)
        # The head requeues the job after the run's end, so an earlier query would miss that.
        is_settled = run_status.ended is None or not liveness.is_held(self.paths, now)
        if (has_changed and is_settled) or now - self._queried_at >= QUERY_INTERVAL:
            self._query_slurm(run_status, now)
        joined = joined_jobs.keep_queued(run_status.joined_jobs, self._queried.joined_jobs)
        return replace(run_status, queued=self._queried.queued, missed=self._queried.missed, joined_jobs=joined)

    def _query_slurm(self, run_status: RunStatus, now: float) -> None:
        """Updates the job's remaining time or pending reason."""
        self._queried_at = now
        self._queried = with_queue(self.paths, run_status, now)
        next_jobs = "; ".join(status.describe_next_jobs(self._queried))
        self._queue = next_jobs or describe_job(self.paths, self._queried) or ""
        is_in_job = run_status.started is not None and run_status.ended is None
        has_time_limit = is_in_job and not run_status.is_shared  # a shared run outlives each of its jobs
        if has_time_limit and (job := job_of(self.paths, run_status)):
            response = SlurmClient(cluster=cluster_of(os.environ)).job(job)
            if isinstance(response, JobView) and isinstance(response.time_left, int):
                self._ends = now + response.time_left

    def explain(self, replica: int) -> list[str]:
        """Returns the output of `slurm-ft explain` for one replica."""
        with self._lock:
            now = self._now()
            run_status = self._with_queue(self._read_status(now), now)
            alive = liveness.is_alive(self.paths, run_status, now)
            selected = status.select(run_status, str(replica))
            explained = explain.explain(selected, self._ledger, now, self._policy, alive)
            used = policy.features_of_run(self.paths, self._ledger)
            warnings = policy.warning_lines(self._policy, self._ledger, used)
            return [*explain.lines(explained, selected, self._ledger, alive), *warnings]
