"""Formats a plan as text or JSON."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import Any

from slurm_ft.observe.text import plural
from slurm_ft.plan.advice import Choice, Plan, format_duration
from slurm_ft.plan.rates import Rates


def plan_lines(found: Plan) -> Iterator[str]:
    """The plan for people."""
    setting, (middle, low, high) = found.setting, found.goodput
    often = format_duration(1 / (setting.hosts * sum(setting.rates.values())))
    yield (
        f"{plural(setting.hosts, 'host')} for {format_duration(setting.seconds)}: {plural(setting.replicas, 'replica')} of"
        f" {plural(setting.nodes, 'host')}"
    )
    yield f"a failure every {often} (rates: {found.wish.rates.source})"
    yield ""
    spread = f"{100 * low:.1f} to {100 * high:.1f} % in {len(found.outcomes)} simulated runs"
    rows = {**found.choices, "goodput": Choice(f"{100 * middle:.1f} %", spread)}
    width = max(len(choice.value) for choice in rows.values())
    for name, choice in rows.items():
        yield f"  {name:<15}  {choice.value:<{width}}  {choice.why}"
    if found.ended:
        why = "too few replicas were left, or they failed again and again"
        yield f"  {found.ended} of {len(found.outcomes)} runs ended early: {why}"
    yield ""
    yield f"{found.submit}python train.py"


def plan_to_json(found: Plan) -> dict[str, Any]:
    setting, (middle, low, high) = found.setting, found.goodput
    names = ("hosts", "replicas", "spares", "min_replicas", "seconds", "step", "sync_steps")
    return {
        "schema": 1,
        **{name: getattr(setting, name) for name in names},
        "nodes_per_replica": setting.nodes,
        "save_every": None if found.wish.state is None else round(setting.save_every, 1),
        "goodput": {"median": round(middle, 5), "low": round(low, 5), "high": round(high, 5)},
        "runs": len(found.outcomes),
        "ended_early": found.ended,
        "failures": median(outcome.failures for outcome in found.outcomes),
        "reasons": {name: choice.why for name, choice in found.choices.items()},
        "rates": {"source": found.wish.rates.source, "per_host_day": _a_day(found.wish.rates)},
        "submit": found.submit.removesuffix(" -- "),
    }


def _a_day(rates: Rates) -> dict[str, float]:
    return {str(cause): float(f"{86_400 * rate:.4g}") for cause, rate in rates.of.items()}
