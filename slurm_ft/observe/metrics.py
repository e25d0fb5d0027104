"""Exports a run's metrics to Prometheus, as text or over HTTP.

The names and types in `METRICS` are a stable interface. All values come from the run folder, except that
`slurm_ft_missed_job_info` needs Slurm. Counters cover all jobs of a run, except `slurm_ft_committed_steps_total`. Times
are timestamps, because an age would freeze in a file that is no longer updated.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple

from slurm_ft.core.events import get_number
from slurm_ft.core.state import BY_STEP, IN_PLACE, RANKS_RUN, SPARE, State
from slurm_ft.errors import EXIT_DONE, RunFolderError, UsageError
from slurm_ft.observe import ledger, liveness, runs, status
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.incidents import KNOWN_CAUSES, LEFT_OUT, Incident
from slurm_ft.observe.jobs import QUERY_INTERVAL, with_queue
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.shared_runs import may_go_on
from slurm_ft.observe.status import MissedJob, RunStatus
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import valid_unicode
from slurm_ft.util.files import read_json
from slurm_ft.util.installation import install_hint
from slurm_ft.util.statistics import mean

if TYPE_CHECKING:
    from wsgiref.simple_server import WSGIServer


class Definition(NamedTuple):
    kind: str
    help: str


RECOVERY_SECONDS = "slurm_ft_recovery_seconds"
METRICS = {
    "slurm_ft_run_info": Definition("gauge", "Always 1. The labels give the run's name, latest job ID and cluster"),
    "slurm_ft_run_well": Definition(
        "gauge", "1 if the run is healthy: its status is recent and all replicas train, or it exited with code 0"
    ),
    "slurm_ft_run_state": Definition("gauge", "1 for the run's current state, 0 for all other states"),
    "slurm_ft_missed_job_info": Definition(
        "gauge", "1 if a job that was to continue the run has ended without starting it. Otherwise absent"
    ),
    "slurm_ft_replicas": Definition("gauge", "Number of replicas in each state"),
    "slurm_ft_replica_training": Definition("gauge", "1 while the replica's ranks are running"),
    "slurm_ft_training_step": Definition("gauge", "Highest training step of any replica"),
    "slurm_ft_training_loss": Definition("gauge", "Mean loss of the replicas that are at the highest training step"),
    "slurm_ft_training_tokens_total": Definition(
        "counter", "Tokens in the model. After a rollback, it pauses until they are made up"
    ),
    "slurm_ft_training_trained_ratio": Definition(
        "gauge", "Fraction of the planned replica batches that are in the model"
    ),
    "slurm_ft_committed_steps_total": Definition("counter", "Sync steps (torchft steps) committed in the latest job"),
    "slurm_ft_incidents_total": Definition("counter", "Failures, by cause"),
    "slurm_ft_restarts_total": Definition(
        "counter", "Replica restarts, by restart level (label rung): in place, in a new job step or on a spare node"
    ),
    RECOVERY_SECONDS: Definition(
        "histogram", "Time from a failure to the next committed sync step, or without torchft the next training step"
    ),
    "slurm_ft_goodput_ratio": Definition(
        "gauge", "Fraction of replica time spent on training steps that were not lost"
    ),
    "slurm_ft_replica_seconds": Definition(
        "gauge", "Replica time by category: useful, waiting, lost, finished, away (down) or planned (stops and moves)"
    ),
    "slurm_ft_spares": Definition("gauge", "Number of healthy spare nodes"),
    "slurm_ft_last_news_timestamp_seconds": Definition("gauge", "Unix time of the run's last status update"),
    "slurm_ft_time_limit_timestamp_seconds": Definition("gauge", "Unix time at which the job reaches its time limit"),
}

BUCKETS = (0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0, math.inf)
"""Upper bounds of the recovery time histogram, in seconds."""
RUN_STATES = ("WAITING", "RUNNING", "STOPPING", "DONE", "STOPPED", "FAILED", "DEAD")
PARTS = ("useful", "waiting", "lost", "finished", "away", "planned")


class Sample(NamedTuple):
    """One metric value. For histograms, `name` includes the `_bucket`, `_sum` or `_count` suffix."""

    name: str
    labels: Mapping[str, str]
    value: float


class RunMetrics:
    """The metrics of one run. Reads the event log incrementally, so scrapes stay fast in long runs."""

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths
        self._policy = runs.policy_of(paths)[0]
        self._ledger, self._log = ledger.read(paths)
        self._lock = threading.Lock()
        self._missed: MissedJob | None = None
        self._queried_at = -math.inf

    def read(self, now: float) -> dict[str, list[Sample]]:
        """Returns the samples by metric name, omitting metrics without samples."""
        with self._lock:
            self._ledger.catch_up(self._log)
            by_name: dict[str, list[Sample]] = {}
            for sample in self._samples(now):
                metric = RECOVERY_SECONDS if sample.name.startswith(RECOVERY_SECONDS) else sample.name
                labels = {"run": self._paths.root.name, **sample.labels}
                labels = {name: valid_unicode(value) for name, value in labels.items()}
                by_name.setdefault(metric, []).append(sample._replace(labels=labels))
            return by_name

    @property
    def ended(self) -> bool:
        """Whether the run had ended at the last `read`, and if it is shared, for all its jobs."""
        state = self._ledger.state
        return state.ended is not None and not may_go_on(state)

    def _samples(self, now: float) -> Iterator[Sample]:
        state: dict[str, Any] = {}
        with contextlib.suppress(RunFolderError):
            state = read_json(self._paths.state)
        run_status = self._read_status(now, status.from_state(state))
        alive = liveness.is_alive(self._paths, run_status, now)
        yield from _of_run(run_status, alive, self._ledger)
        if job := self._missed_job(run_status, alive, now):
            labels = {"job_id": job.job_id, "state": job.state.name if job.state else "UNKNOWN"}
            yield Sample("slurm_ft_missed_job_info", labels, 1)
        yield from _of_training(run_status, self._ledger)
        yield from _of_incidents(self._ledger.incidents.all)
        yield from _recoveries(self._ledger.incidents.all)
        yield from _of_goodput(self._ledger)
        if self._ledger.sessions:
            hosts = self._ledger.state
            yield Sample("slurm_ft_spares", {}, len(set(hosts.spares) - hosts.unhealthy.keys()))
        if run_status.ended is None and (ends := get_number(state, "ends")):
            yield Sample("slurm_ft_time_limit_timestamp_seconds", {}, ends)

    def _missed_job(self, run_status: RunStatus, alive: bool | None, now: float) -> MissedJob | None:
        """Queries Slurm once per QUERY_INTERVAL, and only while an unfinished run is not running."""
        awaits_job = alive is False or run_status.ended not in (None, EXIT_DONE)
        if not awaits_job:
            self._missed = None
        elif now - self._queried_at >= QUERY_INTERVAL:
            self._queried_at = now
            self._missed = with_queue(self._paths, run_status, now).missed
        return self._missed

    def _read_status(self, now: float, state: RunStatus) -> RunStatus:
        """Returns the status from the event log, updated with the newer progress in `state.json`."""
        if not self._ledger.sessions:
            return runs.read(self._paths, now).status
        run_status = status.with_measured(status.from_ledger(self._ledger, now, self._policy), state)
        return runs.with_name(run_status, self._paths)


def is_healthy(
    run_status: RunStatus, alive: bool | None, is_spoiled: bool = False, excused: Collection[int] = ()
) -> bool:
    """Returns whether all replicas train without warnings, or the run exited with code 0, a finite loss and one model.

    `alive` comes from `liveness.is_alive`, and is None while the status is recent. The `excused` replicas need not
    train. A run `is_spoiled` by diverged weights or a high loss.
    """
    if run_status.ended is not None:
        return run_status.ended == 0 and not run_status.bad_loss and not is_spoiled
    expected = (row for row in run_status.replicas if row.id not in excused)
    replicas = all(status.color(row.state) == "good" for row in expected)
    return alive is None and run_status.state() == "RUNNING" and replicas and not run_status.problems


def _vacant_as_planned(ledger: Ledger) -> set[int]:
    """Returns the replicas that have no nodes although nothing has failed, or because a shared run lacks a job."""
    vacant = {replica.id for replica in ledger.state.replicas if replica.is_vacant}
    if ledger.state.array:
        return vacant
    failed = {incident.replica for incident in ledger.incidents.latest.values() if incident.outcome != "healed"}
    return vacant - failed


def _of_run(run_status: RunStatus, alive: bool | None, ledger: Ledger) -> Iterator[Sample]:
    labels = {"name": run_status.name, "job_id": run_status.job_id, "cluster": run_status.cluster}
    yield Sample("slurm_ft_run_info", labels, 1)
    is_spoiled = ledger.state.has_diverged or ledger.state.loss_rise is not None
    is_well = is_healthy(run_status, alive, is_spoiled, excused=_vacant_as_planned(ledger))
    yield Sample("slurm_ft_run_well", {}, is_well)
    current = run_status.state(alive).partition(":")[0]
    yield from (Sample("slurm_ft_run_state", {"state": state}, state == current) for state in RUN_STATES)
    if run_status.t is not None:
        yield Sample("slurm_ft_last_news_timestamp_seconds", {}, run_status.t)
    count = Counter(row.state for row in run_status.replicas)
    yield from (Sample("slurm_ft_replicas", {"state": state}, count[state]) for state in State)
    active = run_status.ended is None and alive is not False
    for row in run_status.replicas:
        yield Sample("slurm_ft_replica_training", {"replica": str(row.id)}, active and row.state in RANKS_RUN)


def _of_training(run_status: RunStatus, ledger: Ledger) -> Iterator[Sample]:
    rows = run_status.replicas
    step = run_status.step
    if step is not None:
        yield Sample("slurm_ft_training_step", {}, step)
    if losses := [row.loss for row in rows if row.step == step and row.loss is not None]:
        yield Sample("slurm_ft_training_loss", {}, mean(losses))
    work = ledger.work
    # Without commits, each replica rolls back by itself, and state.json is newer than the event log.
    separate = ledger.counter.tokens.highest | Counter({row.id: row.tokens or 0 for row in rows})
    if tokens := ledger.most_tokens if work.planned_batches or ledger.training.members else separate.total():
        yield Sample("slurm_ft_training_tokens_total", {}, tokens)
    if work.planned_batches:
        yield Sample("slurm_ft_training_trained_ratio", {}, work.batches / work.planned_batches)
    if committed := max((row.committed or 0 for row in rows), default=0):
        yield Sample("slurm_ft_committed_steps_total", {}, committed)


def _of_incidents(incidents: Sequence[Incident]) -> Iterator[Sample]:
    # A replica that is left out may yet count as hung instead, and a counter must not fall.
    causes = Counter(each.cause for each in incidents if (each.cause, each.outcome) != (LEFT_OUT, "open"))
    # Prometheus sees no increase in a series whose first value is 1, so the known causes start at 0.
    for cause in sorted({*KNOWN_CAUSES, *causes}):
        yield Sample("slurm_ft_incidents_total", {"cause": cause}, causes[cause])
    levels = Counter(incident.restart_level for incident in incidents if incident.relaunched_attempt is not None)
    yield from (
        Sample("slurm_ft_restarts_total", {"rung": level}, levels[level]) for level in (IN_PLACE, BY_STEP, SPARE)
    )


def _recoveries(incidents: Sequence[Incident]) -> Iterator[Sample]:
    ends = (incident.recovery_seconds for incident in incidents if incident.outcome == "healed")
    durations = [seconds for seconds in ends if seconds is not None]
    first = Counter(next(bucket for bucket in BUCKETS if seconds <= bucket) for seconds in durations)
    for bucket, count in zip(BUCKETS, accumulate(first[bucket] for bucket in BUCKETS), strict=True):
        yield Sample(f"{RECOVERY_SECONDS}_bucket", {"le": format_number(bucket)}, count)
    yield Sample(f"{RECOVERY_SECONDS}_sum", {}, math.fsum(durations))
    yield Sample(f"{RECOVERY_SECONDS}_count", {}, len(durations))


def _of_goodput(ledger: Ledger) -> Iterator[Sample]:
    goodput = measure(ledger)
    if goodput.percent is not None:
        yield Sample("slurm_ft_goodput_ratio", {}, goodput.percent / 100)
        yield from (Sample("slurm_ft_replica_seconds", {"part": part}, getattr(goodput, part)) for part in PARTS)


# --- the text form ---------------------------------------------------------------------------------------------------


def format_number(value: float) -> str:
    """Formats a number for the Prometheus text format."""
    if math.isfinite(value):
        return repr(float(value))
    return "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n") + '"'


def text(by_name: Mapping[str, Sequence[Sample]], definitions: Mapping[str, Definition] = METRICS) -> str:
    """Formats samples in the Prometheus text format, which node exporter's textfile collector also reads."""
    lines = []
    for name, definition in definitions.items():
        if samples := by_name.get(name):
            lines += [f"# HELP {name} {definition.help}", f"# TYPE {name} {definition.kind}"]
        for sample in samples or ():
            labels = ",".join(f"{label}={_quoted(value)}" for label, value in sample.labels.items())
            lines.append(f"{sample.name}{{{labels}}} {format_number(sample.value)}")
    return "".join(f"{line}\n" for line in lines)


# --- the endpoint ----------------------------------------------------------------------------------------------------


class MetricsEndpoint(NamedTuple):
    """The URL, server and thread of a running metrics endpoint."""

    url: str
    server: WSGIServer
    thread: threading.Thread


def serve(metrics: RunMetrics, address: str, port: int, clock: Callable[[], float]) -> MetricsEndpoint:
    """Serves metrics in a background thread. Raises UsageError if prometheus-client or the port is unavailable."""
    try:
        from prometheus_client import CollectorRegistry, start_http_server
        from prometheus_client.core import Metric
        from prometheus_client.registry import Collector
    except ImportError:
        raise UsageError("--serve needs prometheus-client, which is not installed", install_hint("metrics")) from None

    class RunCollector(Collector):
        def collect(self) -> Iterator[Metric]:
            for name, samples in metrics.read(clock()).items():
                definition = METRICS[name]
                family = Metric(name.removesuffix("_total"), definition.help, definition.kind)
                for sample in samples:
                    family.add_sample(sample.name, dict(sample.labels), float(sample.value))
                yield family

    registry = CollectorRegistry()
    registry.register(RunCollector())
    try:
        server, thread = start_http_server(port, address, registry)
    except OSError as error:
        raise UsageError(f"cannot listen on {address}:{port}: {error.strerror}", "choose another port") from None
    host = f"[{address}]" if ":" in address else address
    return MetricsEndpoint(f"http://{host}:{server.server_port}/metrics", server, thread)
