"""The restart budgets and timeouts in `slurm-ft explain --policy`. The text has only those that apply to the run."""

from __future__ import annotations

from typing import Any

from slurm_ft.core import timeouts
from slurm_ft.core.spec import Policy, RunSpec
from slurm_ft.core.timeout_settings import SETTINGS, RunFeature
from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json

TIMES = {setting.field: name for name, setting in SETTINGS.items() if hasattr(Policy, setting.field)}
"""The name for `--timeout` of each timeout of `Policy`."""


def features_of_run(paths: RunPaths, ledger: Ledger) -> set[RunFeature]:
    """Returns what a run uses, or all features if its `run.json` is unreadable."""
    try:
        return features(RunSpec.from_json(read_json(paths.spec)), ledger)
    except SlurmFTError:
        return set(RunFeature)


def features(spec: RunSpec, ledger: Ledger) -> set[RunFeature]:
    """Returns what a run uses. Several replicas count as using torchft until they have shown otherwise."""
    several_replicas = (len(ledger.state.replicas) or spec.replicas) > 1
    has_manager = ledger.state.uses_torchft or bool(ledger.training.members)
    may_synchronize = several_replicas and not ledger.state.separate and not spec.roles
    torchft = has_manager or may_synchronize
    keeper = spec.replica.keeper != "off" or spec.replica.on_demand_copies > 0
    backend = backend_of(spec.cluster)
    used = {
        RunFeature.TORCHFT: torchft,
        RunFeature.PEERS: torchft and several_replicas,
        RunFeature.REPLICAS: several_replicas,
        RunFeature.NODES: spec.hosts > 1,
        RunFeature.TRANSFERS: (torchft or keeper) and spec.hosts > 1,
        RunFeature.KEEPER: keeper,
        RunFeature.SLURM: backend.uses_slurm,
        RunFeature.NETWORK: not backend.is_one_machine,
        RunFeature.STAGING: bool(spec.stage),
        RunFeature.ON_EVENT: bool(spec.on_event),
    }
    return {feature for feature, is_used in used.items() if is_used}


def applies(name: str, used: set[RunFeature]) -> bool:
    needs = SETTINGS[name].needs
    return needs is None or needs in used


def ordered_timeouts(policy: Policy, ledger: Ledger) -> list[timeouts.Timeout]:
    """Returns the timeouts that apply if the program uses torchft.

    Values that the program reported override the defaults. All replicas run the same program, so any replica's will do.
    """
    reported = next((progress.timeouts for progress in ledger.training.replicas.values() if progress.timeouts), None)
    backend = backend_of(ledger.run_info.get("cluster", ""))
    return timeouts.hierarchy(policy, reported, in_a_job=not backend.is_one_machine)


def lines(policy: Policy, ledger: Ledger, used: set[RunFeature]) -> list[str]:
    output = ["policy:"]
    if RunFeature.REPLICAS in used:
        output.append(_line("min_replicas", f"{policy.min_replicas}: with fewer, the run pauses, then saves and ends"))
    for name, budget, meaning in (
        ("in_place", policy.in_place, "in-place restarts per replica"),
        ("step", policy.step, "restarts in a new job step per replica"),
    ):
        output.append(_line(name, f"{budget.restarts} in {budget.seconds:g} s: {meaning}"))
    ordered = ordered_timeouts(policy, ledger) if RunFeature.TORCHFT in used else []
    shown = {timeout.name for timeout in ordered}
    output.append("timeouts:" if ledger.state.roles else "timeouts, set by --timeout NAME=DURATION:")
    for field, name in TIMES.items():
        if applies(name, used) and name not in shown:
            output.append(_timeout_line(name, getattr(policy, field)))
    output += [_timeout_line(*timeout) for timeout in ordered if timeout.name not in timeouts.ORDER]
    if ordered:
        output.append("timeouts that must each be shorter than the next:")
        output += [_timeout_line(*timeout) for timeout in ordered if timeout.name in timeouts.ORDER]
    return output


def warning_lines(policy: Policy, ledger: Ledger, used: set[RunFeature]) -> list[str]:
    ordered = ordered_timeouts(policy, ledger) if RunFeature.TORCHFT in used else []
    return [f"warning: {warning}" for warning in timeouts.order_warnings(ordered)]


def _timeout_line(name: str, seconds: float) -> str:
    setting = SETTINGS[name]
    value = f"{seconds:g} s" if seconds or not setting.zero else setting.zero
    return _line(name, f"{value}: {setting.meaning}")


def _line(name: str, description: str) -> str:
    return f"  {name:<15} {description}"


def to_json(policy: Policy, ledger: Ledger, used: set[RunFeature]) -> dict[str, Any]:
    """Returns the `policy`, `timeouts` and `warnings` keys of `slurm-ft explain --json`, whether they apply or not."""
    ordered = ordered_timeouts(policy, ledger)
    return {
        "policy": {
            "min_replicas": policy.min_replicas,
            "in_place": vars(policy.in_place),
            "step": vars(policy.step),
            **{field: getattr(policy, field) for field in TIMES},
        },
        "timeouts": [
            {
                "name": SETTINGS[timeout.name].json_name or timeout.name,
                "seconds": timeout.seconds,
                "setting": timeout.setting,
                "option": timeout.name,
                "applies": applies(timeout.name, used),
            }
            for timeout in ordered
        ],
        "warnings": timeouts.order_warnings(ordered),
    }
