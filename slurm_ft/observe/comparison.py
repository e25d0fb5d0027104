"""Compares the reports of several runs side by side."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from slurm_ft.observe import text
from slurm_ft.observe.report import SHARES, Report
from slurm_ft.observe.status import shown_state, total_elapsed
from slurm_ft.util.statistics import mean, median


def comparison(reports: Sequence[Report], alive: Sequence[bool | None]) -> list[str]:
    """Returns a table with one column per run. See `RunStatus.state` for `alive`."""
    causes = Counter(incident.cause_description for report in reports for incident in report.incidents)
    columns = [_measures(report, is_alive, list(causes)) for report, is_alive in zip(reports, alive, strict=True)]
    rows = []
    for name in columns[0]:
        cells = [measures[name] or text.NOTHING for measures in columns]
        if any(cell != text.NOTHING for cell in cells):
            rows.append((name, *cells))
    names = [_name(report) for report in reports]
    return text.table(("", *names), rows, names)


def _name(report: Report) -> str:
    status = report.status
    name = status.name or "run"
    return text.clean(f"{name} {status.job_id}" if status.job_id else name)


def _count(number: int) -> str:
    """Formats a count for which 0 means that it was not measured."""
    return str(number) if number else ""


def _measures(report: Report, alive: bool | None, all_causes: Sequence[str]) -> dict[str, str]:
    """Returns a run's values by row name, with "" for those that were not measured."""
    status = report.status
    goodput = report.goodput
    steps = report.steps
    elapsed = total_elapsed(status, status.t or 0.0)
    recoveries = [seconds for incident in report.incidents if (seconds := incident.recovery_seconds) is not None]
    causes = Counter(incident.cause_description for incident in report.incidents)
    losses = [row.loss for row in status.replicas if row.loss is not None]
    shares = {name: getattr(goodput, name) / goodput.possible if goodput.possible else None for name in SHARES}
    committed = {} if steps is None else {steps.unit: f"{steps.committed}/{steps.tried}"}
    return {
        "state": shown_state(status, alive),
        "replicas": str(len(status.replicas)),
        "elapsed": text.elapsed(elapsed),
        "sessions": str(report.sessions),
        "incidents": str(len(report.incidents)),
        **{f"  {cause}": str(causes[cause]) for cause in all_causes},
        "recovery time, median": text.short(median(recoveries)) if recoveries else "",
        "recovery time, longest": text.short(max(recoveries)) if recoveries else "",
        "training steps lost by survivors": str(sum(incident.lost for incident in report.incidents)),
        "goodput": "" if goodput.percent is None else f"{goodput.percent:.1f} %",
        **{f"  {SHARES[name]}": "" if share is None else f"{100 * share:.1f} %" for name, share in shares.items()},
        "committed training steps": committed.get("training", ""),
        "committed sync steps": committed.get("torchft", ""),
        "replica batches": _count(report.training.work.batches),
        "planned replica batches": _count(report.training.work.planned_batches),
        "tokens": _count(report.tokens),
        "planned tokens": _count(report.training.work.planned_tokens),
        "tokens per second": f"{report.tokens / elapsed:.0f}" if report.tokens and elapsed else "",
        "loss": f"{mean(losses):.4f}" if losses else "",
    }
