"""Failure rates and recovery times, from a table, from node records or measured in an earlier run."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import BY_STEP, IN_PLACE, SPARE
from slurm_ft.errors import UsageError
from slurm_ft.node_records import record
from slurm_ft.node_records.outlier import FailureSample, find_outlier
from slurm_ft.node_records.summary import Summary
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.incidents import LEFT_OUT, Incident
from slurm_ft.observe.ledger import Ledger, ledger_of
from slurm_ft.observe.nodes import user_name
from slurm_ft.observe.sessions import SessionLedger
from slurm_ft.observe.text import plural
from slurm_ft.plan.simulate import RecoveryTimes, SimulatedCause
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json
from slurm_ft.util.statistics import median
from slurm_ft.util.text_files import decode_text, parse_toml

DAY = 86_400.0
NODE_LOSS_CAUSES = ("agent lost", "host lost", "head lost")
"""The values of `Incident.cause` that mean a lost node."""
RECORDED_CAUSES = {
    record.Cause.NODE_LOST: SimulatedCause.HOST,
    record.Cause.GPU_ERROR: SimulatedCause.GPU,
    record.Cause.HEALTH_CHECK: SimulatedCause.GPU,
    record.Cause.REPEATED_CRASH: SimulatedCause.GPU,
    record.Cause.NON_FINITE: SimulatedCause.GPU,
    record.Cause.CRASH: SimulatedCause.PROCESS,
    record.Cause.HANG: SimulatedCause.HANG,
}
"""Leaves out the programs' own errors, and stragglers and outages, for which the simulation has no model."""


class Rates(NamedTuple):
    """Failures per node and second, by cause, and the source of these rates."""

    of: Mapping[SimulatedCause, float]
    source: str

    @property
    def total(self) -> float:
        return sum(self.of.values())

    def with_mtbf(self, seconds: float) -> Rates:
        """Scales the rates to this mean time between failures of a node, keeping the mix of causes."""
        source = f"--mtbf-host, with the mix of causes of {self.source}"
        return Rates({cause: rate / self.total / seconds for cause, rate in self.of.items()}, source)


def read_table(file: Path | None = None) -> Rates:
    """Reads rates from a file, by default the bundled failures.toml. Raises UsageError if it is invalid."""
    hint = "use the format of slurm_ft/plan/failures.toml: host_days, and a number for each cause in [failures]"
    try:
        source = files("slurm_ft") / "plan/failures.toml" if file is None else file
        value = parse_toml(decode_text(source.read_bytes(), source))
        days = float(value["host_days"])
        counts = {SimulatedCause(name): float(n) for name, n in value["failures"].items()}
    except OSError as error:
        raise UsageError(f"cannot read `{file}`: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise UsageError(f"`{file}` is not a valid failure table: {error}", hint) from None
    if not (0 < days < float("inf") and min(counts.values(), default=-1.0) >= 0 < sum(counts.values()) < float("inf")):
        raise UsageError(f"`{file}` needs host_days above 0, at least one failure and no negative count", hint)
    return Rates({cause: n / days / DAY for cause, n in counts.items()}, str(value.get("source", file)))


def from_records(summary: Summary, source: str) -> Rates:
    """Returns the rates in node records, without those of an outlier. Raises UsageError if they have no failure."""
    by_user = {user: Counter[SimulatedCause]() for user in summary.by_user}
    for user, _, failure in summary.total.reports:
        if failure.cause in RECORDED_CAUSES:
            by_user[user][RECORDED_CAUSES[failure.cause]] += failure.times
    samples = {user: FailureSample(by_user[user].total(), summary.by_user[user].total_seconds) for user in by_user}
    outlier = find_outlier(samples, trusted=os.geteuid())
    if outlier is not None:
        del by_user[outlier]
        source += f" (except those of {user_name(outlier)}, whose rate is far from the others')"

    counts = sum(by_user.values(), Counter[SimulatedCause]())
    seconds = sum(samples[user].seconds for user in by_user)
    hours = f"{seconds / 3600:,.0f} node hours"
    if not counts or not seconds:
        raise UsageError(
            f"the {hours} of {source} had no failure, so the failure rate is unknown",
            "give --records a longer time, or omit it",
        )
    description = f"{plural(counts.total(), 'failure')} in {hours} of {source}"
    return Rates({cause: count / seconds for cause, count in counts.items()}, description)


@dataclass(frozen=True)
class RunStats:
    """Measurements of an earlier run. `step` is the step time, and `sync_steps` the training steps per commit."""

    spec: RunSpec
    rates: Rates
    recovery: RecoveryTimes
    step: float
    sync_steps: int


def from_run(paths: RunPaths) -> RunStats:
    """Measures an earlier run. Raises UsageError if it has no failures or too few commits."""
    ledger = ledger_of(paths)
    spec = RunSpec.from_json(read_json(paths.spec))
    incidents = [incident for incident in ledger.incidents.all if incident.replica >= 0]
    seconds = spec.replica.hosts * measure(ledger).possible
    if not incidents or not seconds:
        message = f"run {paths.root.name} had no failure in {seconds / 3600:.0f} node-hours"
        raise UsageError(f"{message}, so its failure rate is unknown", "omit --from, or use a longer run")
    counts = Counter(map(_cause, incidents))
    source = f"{plural(len(incidents), 'failure')} of run {paths.root.name}"
    rates = Rates({cause: n / seconds for cause, n in counts.items()}, source)
    step, sync_steps = _step_time(ledger, paths)
    recovery = replace(measure_recovery(incidents), peers=_peers_lost(ledger, len(incidents), step * sync_steps))
    return RunStats(spec, rates, recovery, step, sync_steps)


def _peers_lost(ledger: Ledger, failures: int, interval: float) -> float | None:
    """Returns the mean seconds of lost work and waiting per failure and surviving replica, or None without peers."""
    goodput = measure(ledger)
    peers = len(ledger.state.replicas) - 1
    return max(0.0, goodput.lost - failures * interval / 2) / failures / peers if peers else None


def _cause(incident: Incident) -> SimulatedCause:
    if incident.cause in NODE_LOSS_CAUSES:
        return SimulatedCause.HOST
    if incident.cause in ("hang", LEFT_OUT):
        return SimulatedCause.HANG
    return SimulatedCause.GPU if incident.restart_level == SPARE else SimulatedCause.PROCESS


def measure_recovery(incidents: Iterable[Incident]) -> RecoveryTimes:
    """Returns the median duration of each recovery stage. Stages without measurements keep their defaults."""
    durations: dict[str, list[float]] = {}
    for incident in incidents:
        detected = incident.stages.get("detected")
        relaunched = incident.stages.get("relaunched")
        joined = incident.stages.get("joined", incident.stages.get("progressed"))
        cause = _cause(incident)
        stage = {IN_PLACE: "clear", BY_STEP: "launch", SPARE: "spare"}.get(incident.restart_level)
        if detected is not None and cause is not SimulatedCause.HANG:
            durations.setdefault("host" if cause is SimulatedCause.HOST else "process", []).append(detected)
        if detected is not None and relaunched is not None and stage:
            durations.setdefault(stage, []).append(max(0.0, relaunched - detected))
        if relaunched is not None and joined is not None:
            durations.setdefault("start", []).append(max(0.0, joined - relaunched))
    return replace(RecoveryTimes(), **{name: median(values) for name, values in durations.items()})


def _step_time(ledger: Ledger, paths: RunPaths) -> tuple[float, int]:
    """Returns the seconds per training step and the training steps per commit."""
    samples = [sample for session in ledger.sessions for sample in _commit_intervals(session)]
    if not samples:
        hint = "omit --from, and give the step time with --step"
        raise UsageError(f"run {paths.root.name} has too few commits to measure its step time", hint)
    interval, steps = (median(values) for values in zip(*samples, strict=True))
    return interval / max(1, round(steps)), max(1, round(steps))


def _commit_intervals(session: SessionLedger) -> Iterable[tuple[float, float]]:
    """Yields the mean seconds and training steps per commit for each attempt."""
    for attempt in session.attempts.values():
        batches = sorted(
            (vote.commits for vote in attempt.votes if vote.commits.committed), key=lambda batch: batch.first
        )
        if batches and batches[-1].last > batches[0].first:
            commits = batches[-1].last - batches[0].first
            trained = 1.0
            if batches[0].train and batches[-1].train:
                trained = (batches[-1].train[1] - batches[0].train[0]) / commits
            yield (batches[-1].ended - batches[0].began) / commits, trained
