"""Formats a plan as text or JSON."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from slurm_ft.core.memory import gigabytes
from slurm_ft.observe.text import plural
from slurm_ft.plan.advice import Choice, Plan, format_duration
from slurm_ft.plan.rates import Rates
from slurm_ft.util.statistics import median

LABELS = {
    "hosts a replica": "nodes per replica",
    "least replicas": "min replicas",
    "synchronise": "sync",
    "save": "checkpoint",
}
"""Display names for the keys of `Plan.choices`, which `--json` prints unchanged."""


def plan_lines(plan: Plan) -> Iterator[str]:
    """Yields the lines that `slurm-ft plan` prints."""
    setting = plan.setting
    (middle, low, high) = plan.goodput
    mtbf = format_duration(1 / (setting.hosts * sum(setting.rates.values())))
    yield (
        f"{plural(setting.hosts, 'node')} for {format_duration(setting.seconds)}:"
        f" {plural(setting.replicas, 'replica')} of {plural(setting.nodes, 'node')}"
    )
    yield f"a failure every {mtbf} (rates: {plan.inputs.rates.source})"
    yield ""
    spread = f"{100 * low:.1f} to {100 * high:.1f} % in {len(plan.outcomes)} simulated runs"
    if plan.price:
        spread += ", before the price"
    rows = {**plan.choices, "goodput": Choice(f"{100 * middle:.1f} %", spread)}
    if plan.inputs.state is not None:
        device = plan.workload.device
        host = plan.workload.host
        rows["memory per GPU"] = Choice(gigabytes(device.total), f"{device.breakdown}; activations come on top")
        rows["memory per node"] = Choice(gigabytes(host.total), host.breakdown)
    width = max(len(choice.value) for choice in rows.values())
    for name, choice in rows.items():
        yield f"  {LABELS.get(name, name):<17}  {choice.value:<{width}}  {choice.why}"
    if plan.ended:
        yield f"  {plan.ended} of {len(plan.outcomes)} runs ended early: their replicas exhausted the restart budgets"
    if plan.requeues:
        wait = format_duration(setting.recovery.restart)
        yield f"  a run is requeued {plan.requeues:.3g} times for lack of nodes; the goodput allows {wait} for each"
    yield ""
    yield f"{plan.submit}python train.py"


def plan_to_json(plan: Plan) -> dict[str, Any]:
    setting = plan.setting
    (middle, low, high) = plan.goodput
    names = ("hosts", "replicas", "spares", "min_replicas", "seconds", "step", "sync_steps")
    return {
        "schema": 1,
        **{name: getattr(setting, name) for name in names},
        "nodes_per_replica": setting.nodes,
        "save_every": None if plan.inputs.state is None else round(setting.save_every, 1),
        "goodput": {"median": round(middle, 5), "low": round(low, 5), "high": round(high, 5)},
        "price": round(plan.price, 5),
        "memory": None if plan.inputs.state is None else plan.workload.to_json(),
        "warnings": plan.warnings,
        "runs": len(plan.outcomes),
        "ended_early": plan.ended,
        "requeues": plan.requeues,
        "failures": median(outcome.failures for outcome in plan.outcomes),
        "reasons": {name: choice.why for name, choice in plan.choices.items()},
        "rates": {"source": plan.inputs.rates.source, "per_host_day": _per_day(plan.inputs.rates)},
        "submit": plan.submit.removesuffix(" -- "),
    }


def _per_day(rates: Rates) -> dict[str, float]:
    return {str(cause): float(f"{86_400 * rate:.4g}") for cause, rate in rates.of.items()}
