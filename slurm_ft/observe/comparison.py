"""Part of a split module."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from statistics import mean, median

from slurm_ft.observe import text
from slurm_ft.observe.report import SHARES, Report


def comparison(reports: Sequence[Report], alive: Sequence[bool | None]) -> list[str]:
    """A line for each measure, with the figures of all these runs. `alive` is as in `Snapshot.state`."""
    causes = Counter(incident.cause for report in reports for incident in report.incidents)
    found = [_measures(report, lives, list(causes)) for report, lives in zip(reports, alive, strict=True)]
    rows = [(name, *(measures[name] or text.NOTHING for measures in found)) for name in found[0]]
    names = [_name(report) for report in reports]
    return text.table(("", *names), [row for row in rows if set(row[1:]) != {text.NOTHING}], names)


def _name(report: Report) -> str:
    snapshot = report.snapshot
    return text.clean(" ".join(filter(None, (snapshot.name or "run", snapshot.job_id))))


def _measures(report: Report, alive: bool | None, all_causes: Sequence[str]) -> dict[str, str]:
    """What runs can be compared by; '' for what was not measured."""
    snapshot, goodput, steps = report.snapshot, report.goodput, report.steps
    elapsed = snapshot.elapsed(snapshot.t or 0.0)
    repairs = [took for incident in report.incidents if (took := incident.repaired_after) is not None]
    causes = Counter(incident.cause for incident in report.incidents)
    losses = [row.loss for row in snapshot.replicas if row.loss is not None]
    shares = {name: getattr(goodput, name) / goodput.possible if goodput.possible else None for name in SHARES}
    return {
        "state": snapshot.state(alive),
        "replicas": str(len(snapshot.replicas)),
        "elapsed": text.elapsed(elapsed),
        "sessions": str(report.sessions),
        "incidents": str(len(report.incidents)),
        **{f"  {cause}": str(causes[cause]) for cause in all_causes},
        "repaired within, median": text.short(median(repairs)) if repairs else "",
        "repaired within, longest": text.short(max(repairs)) if repairs else "",
        "steps lost by survivors": str(sum(incident.lost for incident in report.incidents)),
        "goodput": "" if goodput.percent is None else f"{goodput.percent:.1f} %",
        **{f"  {name}": "" if share is None else f"{100 * share:.1f} %" for name, share in shares.items()},
        "committed steps": "" if steps is None else f"{steps.committed}/{steps.tried}",
        "tokens": str(report.tokens or ""),
        "tokens a second": f"{report.tokens / elapsed:.0f}" if report.tokens and elapsed else "",
        "loss": f"{mean(losses):.4f}" if losses else "",
    }
