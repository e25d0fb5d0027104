"""The figures of a run for Prometheus: as text, and for prometheus-client.

`METRICS` is the contract: every name, its type and its meaning. Values come from the run folder alone. Counters are
counted over all jobs of a run, but for `slurm_ft_committed_steps_total`. A moment is given as a moment and not as an
age, which would stand still in a file that nobody writes any more.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple

from slurm_ft.core.events import get_number
from slurm_ft.core.state import BY_STEP, IN_PLACE, RANKS_RUN, SPARE, State
from slurm_ft.errors import RunFolderError, UsageError
from slurm_ft.files import read_json
from slurm_ft.observe import ledger, liveness, runs, status
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import Snapshot
from slurm_ft.paths import RunPaths

if TYPE_CHECKING:
    from wsgiref.simple_server import WSGIServer


class Meaning(NamedTuple):
    kind: str
    words: str


METRICS = {
    "slurm_ft_run_info": Meaning("gauge", "1, with the run's name, its newest job and its cluster"),
    "slurm_ft_run_well": Meaning(
        "gauge", "1 while there are news and all replicas train, and after a run that has ended with 0"
    ),
    "slurm_ft_run_state": Meaning("gauge", "1 for the state that the run is in"),
    "slurm_ft_replicas": Meaning("gauge", "Replicas in each state"),
    "slurm_ft_replica_training": Meaning("gauge", "1 while the replica's ranks run"),
    "slurm_ft_training_step": Meaning("gauge", "The highest training step that a replica is at"),
    "slurm_ft_training_loss": Meaning("gauge", "The mean loss of the replicas at that step"),
    "slurm_ft_training_tokens_total": Meaning("counter", "Tokens that all replicas have trained on"),
    "slurm_ft_committed_steps_total": Meaning("counter", "torchft steps that were committed in the newest job"),
    "slurm_ft_incidents_total": Meaning("counter", "Failures, by what was seen of them"),
    "slurm_ft_restarts_total": Meaning("counter", "Repairs of replicas, by their rung"),
    "slurm_ft_recovery_seconds": Meaning("histogram", "From a failure to the first step after its repair"),
    "slurm_ft_goodput_ratio": Meaning("gauge", "The share of the replicas' time that went into work that lasts"),
    "slurm_ft_replica_seconds": Meaning("gauge", "What the replicas' time went into"),
    "slurm_ft_spares": Meaning("gauge", "Hosts that are held back for repairs and are fit"),
    "slurm_ft_last_news_timestamp_seconds": Meaning("gauge", "When the run was last heard of"),
    "slurm_ft_time_limit_timestamp_seconds": Meaning("gauge", "When the job reaches its time limit"),
}

BUCKETS = (0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0, math.inf)
"""Seconds of a recovery."""
RUN_STATES = ("WAITING", "RUNNING", "STOPPING", "DONE", "STOPPED", "FAILED", "DEAD")
PARTS = ("useful", "waiting", "lost", "finished", "away")


class Sample(NamedTuple):
    """One value. `name` is that of the metric, but for the parts of a histogram."""

    name: str
    labels: Mapping[str, str]
    value: float


class RunMetrics:
    """The metrics of one run. Each reading goes on where the last one ended, so that it is quick in a long run."""

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths
        self._policy = runs.policy_of(paths)[0]
        self._ledger, self._log = ledger.read(paths)
        self._one_at_a_time = threading.Lock()

    def read(self, now: float) -> dict[str, list[Sample]]:
        """The samples of each metric for which there are any."""
        with self._one_at_a_time:
            self._ledger.catch_up(self._log)
            found: dict[str, list[Sample]] = {}
            for metric, sample in self._samples(now):
                labels = {"run": self._paths.root.name, **sample.labels}
                found.setdefault(metric, []).append(sample._replace(labels={k: _utf8(v) for k, v in labels.items()}))
            return found

    @property
    def ended(self) -> bool:
        """Had the run ended by the last reading?"""
        return self._ledger.state.ended is not None

    def _samples(self, now: float) -> Iterator[tuple[str, Sample]]:
        state: dict[str, Any] = {}
        with contextlib.suppress(RunFolderError):
            state = read_json(self._paths.state)
        snapshot = self._snapshot(now, status.from_state(state))
        alive = liveness.is_alive(self._paths, snapshot, now)
        yield from _plain(_of_run(snapshot, alive))
        yield from _plain(_of_training(snapshot, self._ledger))
        yield from _plain(_of_incidents(self._ledger.incidents.all))
        for sample in _recoveries(self._ledger.incidents.all):
            yield "slurm_ft_recovery_seconds", sample
        yield from _plain(_of_goodput(self._ledger))
        if self._ledger.sessions:
            hosts = self._ledger.state
            yield from _plain([Sample("slurm_ft_spares", {}, len(set(hosts.spares) - hosts.unhealthy.keys()))])
        if snapshot.ended is None and (ends := get_number(state, "ends")):
            yield from _plain([Sample("slurm_ft_time_limit_timestamp_seconds", {}, ends)])

    def _snapshot(self, now: float, state: Snapshot) -> Snapshot:
        """The run as its events tell it, with the newer figures of `state.json`."""
        if not self._ledger.sessions:
            return runs.read(self._paths, now).snapshot
        snapshot = status.with_measured(status.from_ledger(self._ledger, now, self._policy), state)
        return runs.with_name(snapshot, self._paths)


def _utf8(text: str) -> str:
    """A text that can be written: a folder's name may hold any bytes."""
    return text.encode("utf-8", "replace").decode()


def _plain(samples: Iterable[Sample]) -> Iterator[tuple[str, Sample]]:
    return ((sample.name, sample) for sample in samples)


def is_healthy(snapshot: Snapshot, alive: bool | None) -> bool:
    """Is there nothing to see to? `alive` is None as long as there are fresh news (runs.is_alive). A run that has ended
    was well when it ended with 0 and a finite loss."""
    if snapshot.ended is not None:
        return snapshot.ended == 0 and not snapshot.bad_loss
    replicas = all(status.color(row.state) == "good" for row in snapshot.replicas)
    return alive is None and snapshot.state() == "RUNNING" and replicas and not snapshot.problems


def _of_run(snapshot: Snapshot, alive: bool | None) -> Iterator[Sample]:
    about = {"name": snapshot.name, "job_id": snapshot.job_id, "cluster": snapshot.cluster}
    yield Sample("slurm_ft_run_info", about, 1)
    yield Sample("slurm_ft_run_well", {}, is_healthy(snapshot, alive))
    now_in = snapshot.state(alive).partition(":")[0]
    yield from (Sample("slurm_ft_run_state", {"state": state}, state == now_in) for state in RUN_STATES)
    if snapshot.t is not None:
        yield Sample("slurm_ft_last_news_timestamp_seconds", {}, snapshot.t)
    count = Counter(row.state for row in snapshot.replicas)
    yield from (Sample("slurm_ft_replicas", {"state": state}, count[state]) for state in State)
    goes_on = snapshot.ended is None and alive is not False
    for row in snapshot.replicas:
        yield Sample("slurm_ft_replica_training", {"replica": str(row.id)}, goes_on and row.state in RANKS_RUN)


def _of_training(snapshot: Snapshot, ledger: Ledger) -> Iterator[Sample]:
    rows, step = snapshot.replicas, snapshot.step
    if step is not None:
        yield Sample("slurm_ft_training_step", {}, step)
    if losses := [row.loss for row in rows if row.step == step and row.loss is not None]:
        yield Sample("slurm_ft_training_loss", {}, fmean(losses))
    tokens = Counter(ledger.tokens) | Counter({row.id: row.tokens or 0 for row in rows})  # the higher of both
    if tokens:
        yield Sample("slurm_ft_training_tokens_total", {}, tokens.total())
    if committed := max((row.committed or 0 for row in rows), default=0):
        yield Sample("slurm_ft_committed_steps_total", {}, committed)


def _of_incidents(incidents: Sequence[Incident]) -> Iterator[Sample]:
    for cause, count in sorted(Counter(incident.cause for incident in incidents).items()):
        yield Sample("slurm_ft_incidents_total", {"cause": cause}, count)
    rungs = Counter(incident.rung for incident in incidents if incident.relaunched_attempt is not None)
    yield from (Sample("slurm_ft_restarts_total", {"rung": rung}, rungs[rung]) for rung in (IN_PLACE, BY_STEP, SPARE))


def _recoveries(incidents: Sequence[Incident]) -> Iterator[Sample]:
    name = "slurm_ft_recovery_seconds"
    ends = (one.repaired_after for one in incidents if one.outcome == "healed")
    took = [seconds for seconds in ends if seconds is not None]
    first = Counter(next(bucket for bucket in BUCKETS if seconds <= bucket) for seconds in took)
    for bucket, count in zip(BUCKETS, accumulate(first[bucket] for bucket in BUCKETS), strict=True):
        yield Sample(f"{name}_bucket", {"le": written(bucket)}, count)
    yield Sample(f"{name}_sum", {}, math.fsum(took))
    yield Sample(f"{name}_count", {}, len(took))


def _of_goodput(ledger: Ledger) -> Iterator[Sample]:
    goodput = measure(ledger)
    if goodput.percent is not None:
        yield Sample("slurm_ft_goodput_ratio", {}, goodput.percent / 100)
        yield from (Sample("slurm_ft_replica_seconds", {"part": part}, getattr(goodput, part)) for part in PARTS)


# --- the text form ---------------------------------------------------------------------------------------------------


def written(value: float) -> str:
    """A number as Prometheus reads it."""
    if math.isfinite(value):
        return repr(float(value))
    return "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n") + '"'


def text(found: Mapping[str, Sequence[Sample]]) -> str:
    """Prometheus' text form, which node exporter reads from files too."""
    lines = []
    for name, meaning in METRICS.items():
        if samples := found.get(name):
            lines += [f"# HELP {name} {meaning.words}", f"# TYPE {name} {meaning.kind}"]
        for sample in samples or ():
            labels = ",".join(f"{label}={_quoted(value)}" for label, value in sample.labels.items())
            lines.append(f"{sample.name}{{{labels}}} {written(sample.value)}")
    return "".join(f"{line}\n" for line in lines)


# --- the endpoint ----------------------------------------------------------------------------------------------------


class Endpoint(NamedTuple):
    """Where the metrics are served, the server, and the thread that it is in."""

    url: str
    server: WSGIServer
    thread: threading.Thread


def serve(metrics: RunMetrics, address: str, port: int, clock: Callable[[], float]) -> Endpoint:
    """Serve them until the process ends. Raises UsageError without prometheus-client, and for a port that is taken."""
    try:
        from prometheus_client import CollectorRegistry, start_http_server
        from prometheus_client.core import Metric
        from prometheus_client.registry import Collector
    except ImportError:
        raise UsageError(
            "--serve needs prometheus-client, which is not installed", 'pip install "slurm-ft[metrics]"'
        ) from None

    class OfRun(Collector):
        def collect(self) -> Iterator[Metric]:
            for name, samples in metrics.read(clock()).items():
                meaning = METRICS[name]
                family = Metric(name.removesuffix("_total"), meaning.words, meaning.kind)
                for sample in samples:
                    family.add_sample(sample.name, dict(sample.labels), float(sample.value))
                yield family

    registry = CollectorRegistry()
    registry.register(OfRun())
    try:
        server, thread = start_http_server(port, address, registry)
    except OSError as error:
        raise UsageError(f"{address}:{port} cannot be listened on: {error.strerror}", "name another port") from None
    host = f"[{address}]" if ":" in address else address
    return Endpoint(f"http://{host}:{server.server_port}/metrics", server, thread)
