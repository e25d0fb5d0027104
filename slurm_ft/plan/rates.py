"""How often hosts fail, and how long repairs take: from a table, or from what a run has seen."""

from __future__ import annotations

import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from importlib.resources import files
from pathlib import Path
from statistics import median
from typing import NamedTuple

from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import BY_STEP, IN_PLACE, SPARE
from slurm_ft.errors import UsageError
from slurm_ft.files import read_json
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.ledger import Ledger, SessionLedger, ledger_of
from slurm_ft.observe.text import plural
from slurm_ft.paths import RunPaths
from slurm_ft.plan.simulate import Cause, Recovery

DAY = 86_400.0
NODE_LOSS_CAUSES = ("agent lost", "host lost", "head lost")
"""The causes of incidents that mean a lost host."""


class Rates(NamedTuple):
    """Failures of one host in a second, by cause, and whose they are."""

    of: Mapping[Cause, float]
    source: str

    @property
    def total(self) -> float:
        return sum(self.of.values())

    def with_mtbf(self, seconds: float) -> Rates:
        """As often as this says, and each cause with its share."""
        source = f"--mtbf-host, with the shares of {self.source}"
        return Rates({cause: rate / self.total / seconds for cause, rate in self.of.items()}, source)


def read_table(file: Path | None = None) -> Rates:
    """The rates in a file like failures.toml, which is the default. Raises UsageError."""
    hint = "copy the form of slurm_ft/plan/failures.toml: host_days, and a number for each cause in [failures]"
    try:
        text = (files("slurm_ft") / "plan/failures.toml" if file is None else file).read_text(encoding="utf-8")
        value = tomllib.loads(text)
        days, counts = float(value["host_days"]), {Cause(name): float(n) for name, n in value["failures"].items()}
    except OSError as error:
        raise UsageError(f"`{file}` cannot be read: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise UsageError(f"`{file}` is no table of failures: {error}", hint) from None
    if not (0 < days < float("inf") and min(counts.values(), default=-1.0) >= 0 < sum(counts.values()) < float("inf")):
        raise UsageError(f"`{file}` has no failures in a time above 0", hint)
    return Rates({cause: n / days / DAY for cause, n in counts.items()}, str(value.get("source", file)))


@dataclass(frozen=True)
class RunStats:
    """What a run tells of itself. `sync_steps` are the training steps from one commit to the next."""

    spec: RunSpec
    rates: Rates
    recovery: Recovery
    step: float
    sync_steps: int


def from_run(paths: RunPaths) -> RunStats:
    """Raises UsageError for a run of which too little is known to plan another one."""
    ledger, spec = ledger_of(paths), RunSpec.from_json(read_json(paths.spec))
    incidents = [one for one in ledger.incidents.all if one.replica >= 0]
    seconds = spec.replica.hosts * measure(ledger).possible
    if not incidents or not seconds:
        words = f"run {paths.root.name} has had no failure in {seconds / 3600:.0f} hours of its hosts"
        raise UsageError(f"{words}: that does not say how often they fail", "leave out --from, or take a longer run")
    counts = Counter(map(_cause, incidents))
    source = f"{plural(len(incidents), 'failure')} of run {paths.root.name}"
    rates = Rates({cause: n / seconds for cause, n in counts.items()}, source)
    step, sync_steps = _step_time(ledger, paths)
    recovery = replace(measure_recovery(incidents), peers=_peers_lost(ledger, len(incidents), step * sync_steps))
    return RunStats(spec, rates, recovery, step, sync_steps)


def _peers_lost(ledger: Ledger, failures: int, interval: float) -> float | None:
    """Seconds that a failure has cost each peer: what was lost or waited, but for the failed replicas' own part."""
    found, peers = measure(ledger), len(ledger.state.replicas) - 1
    return max(0.0, found.lost + found.waiting - failures * interval / 2) / failures / peers if peers else None


def _cause(incident: Incident) -> Cause:
    if incident.cause in NODE_LOSS_CAUSES:
        return Cause.HOST
    if incident.cause == "hang":
        return Cause.HANG
    return Cause.GPU if incident.rung == SPARE else Cause.PROCESS


def measure_recovery(incidents: Iterable[Incident]) -> Recovery:
    """The median times of these repairs; what none of them shows is as measured elsewhere."""
    seen: dict[str, list[float]] = {}
    for one in incidents:
        known, again = one.stages.get("detected"), one.stages.get("relaunched")
        up = one.stages.get("joined", one.stages.get("progressed"))
        cause, rung = _cause(one), {IN_PLACE: "clear", BY_STEP: "launch", SPARE: "spare"}.get(one.rung)
        if known is not None and cause is not Cause.HANG:
            seen.setdefault("host" if cause is Cause.HOST else "process", []).append(known)
        if known is not None and again is not None and rung:
            seen.setdefault(rung, []).append(max(0.0, again - known))
        if again is not None and up is not None:
            seen.setdefault("start", []).append(max(0.0, up - again))
    return replace(Recovery(), **{name: median(values) for name, values in seen.items()})


def _step_time(ledger: Ledger, paths: RunPaths) -> tuple[float, int]:
    """Seconds of a training step, and steps from one commit to the next."""
    paces = [pace for session in ledger.sessions for pace in _commit_intervals(session)]
    if not paces:
        hint = "leave out --from, and say how long a step takes with --step"
        raise UsageError(f"run {paths.root.name} has not committed enough to show its pace", hint)
    interval, steps = (median(values) for values in zip(*paces, strict=True))
    return interval / max(1, round(steps)), max(1, round(steps))


def _commit_intervals(session: SessionLedger) -> Iterable[tuple[float, float]]:
    """For each attempt the seconds and the training steps of a commit."""
    for attempt in session.attempts.values():
        told = sorted((vote.commits for vote in attempt.votes if vote.commits.committed), key=lambda one: one.first)
        if told and told[-1].last > told[0].first:
            commits, trained = told[-1].last - told[0].first, 1.0
            if told[0].train and told[-1].train:
                trained = (told[-1].train[1] - told[0].train[0]) / commits
            yield (told[-1].ended - told[0].began) / commits, trained
