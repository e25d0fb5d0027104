"""Compares the protected training of a part with the plain one.

A part fails if a training fails or times out, if the weights differ by more than MAX_DIFFERENCE, if a kill costs more
than the part's store allows, or if a step takes over MAX_SLOWDOWN times as long as in the plain training. The limit on
the step time does not apply to replicas or to `--keeper snapshot`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from slurm_ft.core.events import Kind
from slurm_ft.core.protection import lines_of
from slurm_ft.observe.text import plural
from slurm_ft.training_check.launch import STUCK_HINT, ScriptOutcome
from slurm_ft.training_check.parts import ExpectedStore, PartObstacle, PartPlan

WARMUP_STEPS = 5
"""These steps also load kernels, connect the ranks and allocate memory."""
MAX_SLOWDOWN = 1.25
"""A step of the check is so short that slurm-ft's fixed costs, a few milliseconds, already count in percent."""
MAX_DIFFERENCE = 0.02
"""As a fraction of one update. Another order of summation gives far less, and a wrong batch or RNG state far more."""

REPORT_IT = "please send this report to slurm-ft's maintainers"
REMEDIES = {
    "plain": "if it was only slow, raise --timeout. Otherwise fix the environment; --env NCCL_DEBUG=INFO adds details "
    "to the logs",
    "stuck": STUCK_HINT,
    "run": f"try --no-zygote, or else run such a training with --no-hooks, which only restarts it; {REPORT_IT}",
    "fault": REPORT_IT,
    "weights": f"do not rely on slurm-ft's state for such a training, but on checkpoints with --no-hooks; {REPORT_IT}",
    "loss": f"remove the cause of the fallback, if one is named. Otherwise rely on checkpoints, and {REPORT_IT}",
    "speed": f"give each rank more CPU cores. If it stays slow, rely on checkpoints with --no-hooks, and {REPORT_IT}",
}


class TrainingProblem(NamedTuple):
    """`kind` is a key of REMEDIES."""

    kind: str
    text: str


@dataclass
class Result:
    """The result of a part. Times are in seconds, and a figure that was not measured is missing from `figures`."""

    name: str
    title: str
    obstacle: PartObstacle | None = None
    figures: dict[str, Any] = field(default_factory=dict)
    problems: list[TrainingProblem] = field(default_factory=list)
    fallbacks: list[str] = field(default_factory=list)

    @property
    def verdict(self) -> str:
        return "failed" if self.problems else "skipped" if self.obstacle else "passed"

    @property
    def remedy(self) -> str:
        if self.obstacle:
            return self.obstacle.remedy
        return REMEDIES[self.problems[0].kind] if self.problems else ""


def judge(result: Result, plan: PartPlan, plain: ScriptOutcome, protected: ScriptOutcome) -> None:
    """Fills in the result. The plain training has succeeded."""
    result.fallbacks = list(filter(None, (plan.note, *protected.notices, *_detours(plan, protected))))
    if protected.error:
        result.problems.append(TrainingProblem("run", f"the training fails under slurm-ft: {protected.error}"))
        return
    if plan.task["timed_steps"] not in _first_updates(protected):
        failures = [str(event.data["what"]) for event in protected.logged(Kind.RANK_FAILED)] or ["see the logs"]
        result.problems.append(TrainingProblem("run", f"the training has restarted before the kill: {failures[0]}"))
        return
    result.figures = _speed(plan, plain, protected) | _recovery(plan, protected) | _memory(plan, protected)
    result.figures |= _weights(plan, plain, protected)
    result.problems += _problems(plan, protected, result.figures)
    slowdown = result.figures["step_seconds"] / result.figures["plain_step_seconds"]
    if slowdown > MAX_SLOWDOWN and plan.store is ExpectedStore.EVERY_STEP:  # whoever asks for these accepts the wait
        result.fallbacks.append("a snapshot takes longer than these steps, so the training waits for it")
    elif (
        slowdown > MAX_SLOWDOWN and plan.store is not ExpectedStore.OTHER_REPLICA
    ):  # a quorum takes its time in any step
        culprit = (
            "snapshots block the training" if plan.store is ExpectedStore.SPACED_SNAPSHOTS else "slurm-ft is too slow"
        )
        result.problems.append(TrainingProblem("speed", f"{culprit}: a step takes {slowdown:.2f} times as long"))


def _problems(plan: PartPlan, protected: ScriptOutcome, figures: dict[str, Any]) -> Iterator[TrainingProblem]:
    kills = len(plan.task["kills"])
    replicas = 2 if plan.store is ExpectedStore.OTHER_REPLICA else 1
    restarts = len(protected.logged(Kind.RANKS_STARTED)) - replicas
    if restarts != kills or len(figures["recovery_seconds"]) != kills:
        yield TrainingProblem(
            "fault", f"the ranks have restarted {plural(restarts, 'time')} for {plural(kills, 'kill')}"
        )
    if plan.task["abort_step"] and not figures["has_survived_abort"]:
        yield TrainingProblem("fault", "the aborted all-reduce has not failed")
    difference = figures["weight_difference"]
    if difference is None:
        yield TrainingProblem("weights", "the final weights of a rank are missing or not finite")
    elif difference > MAX_DIFFERENCE:
        yield TrainingProblem("weights", f"the weights differ from the plain training's by {difference:.2g} updates")
    if not figures["are_buffers_equal"]:
        yield TrainingProblem("weights", "the buffers differ from the plain training's")
    repeated = max(figures["repeated_updates"], default=0)
    allowed = {ExpectedStore.EVERY_STEP: 1, ExpectedStore.SPACED_SNAPSHOTS: plan.task["timed_steps"] - 1}.get(
        plan.store, 0
    )
    if repeated > allowed:
        statements = protected.logged(Kind.PROTECTION)
        causes = [each.data["advice"][0] for each in statements if not each.data["protected"] and each.data["advice"]]
        cause = f": {causes[0]}" if causes else ""
        yield TrainingProblem(
            "loss", f"a kill has cost {plural(repeated, 'update')}, but may cost at most {allowed}{cause}"
        )


def _detours(plan: PartPlan, protected: ScriptOutcome) -> Iterator[str]:
    """Yields the fallbacks that only the controller knows."""
    if any(event.data["step"] > 1 for event in protected.logged(Kind.STEP_LAUNCHED)):
        yield "a restart has needed a new job step"
    if plan.store is ExpectedStore.SURVIVORS:
        ends = protected.logged(Kind.JIT_ENDED)
        if not all(event.data.get("complete") for event in ends):
            yield "a just-in-time checkpoint was incomplete"


def _first_updates(outcome: ScriptOutcome) -> dict[int, float]:
    """Returns the time of each update in the first attempt."""
    return {each.data["step"]: each.data["time"] for each in outcome.recorded("update") if each.attempt == 1}


def _speed(plan: PartPlan, plain: ScriptOutcome, protected: ScriptOutcome) -> dict[str, Any]:
    def mean_step(outcome: ScriptOutcome) -> float:
        """A median would miss the few steps that wait for a snapshot."""
        times = _first_updates(outcome)
        last: int = plan.task["timed_steps"]
        return (times[last] - times[WARMUP_STEPS]) / (last - WARMUP_STEPS)

    figures = {"step_seconds": mean_step(protected), "plain_step_seconds": mean_step(plain)}
    if plan.store is ExpectedStore.OTHER_REPLICA:
        figures["step_price_seconds"] = figures["step_seconds"] - figures["plain_step_seconds"]
    return figures


def _recovery(plan: PartPlan, protected: ScriptOutcome) -> dict[str, Any]:
    """The killed rank writes all of these records, so they share one clock."""
    seconds = []
    repeated = []
    for kill in protected.recorded("kill"):
        if later := [each.data for each in protected.recorded("update") if each.attempt > kill.attempt]:
            seconds.append(later[0]["time"] - kill.data["time"])
            repeated.append(max(0, kill.data["step"] - later[0]["step"]))
    retried = {event.data["step"] + 1 for event in protected.logged(Kind.COMMIT) if not event.data["committed"]}
    has_survived_abort = plan.task["abort_step"] in retried
    return {"recovery_seconds": seconds, "repeated_updates": repeated, "has_survived_abort": has_survived_abort}


def _memory(plan: PartPlan, protected: ScriptOutcome) -> dict[str, Any]:
    """Returns the least that any rank had left before the kill, and how often snapshots are promised."""
    figures: dict[str, Any] = {"state_bytes": round(plan.state_bytes)}
    for place in ("host", "gpu"):
        if free := [each.data[place] for each in protected.recorded("memory") if each.data[place] is not None]:
            figures[f"free_{place}_bytes"] = min(free)
    text = " ".join(line for event in protected.logged(Kind.PROTECTION) for line in lines_of(event.data))
    if intervals := re.findall(r"last snapshot \((every .*?)\)", text):
        figures["snapshot_interval"] = intervals[-1]
    elif "at most one update" in text:
        figures["snapshot_interval"] = "at every step"
    return figures


def _weights(plan: PartPlan, plain: ScriptOutcome, protected: ScriptOutcome) -> dict[str, Any]:
    """The difference is that of the worst rank, in units of the plain training's last update. It is 0 if bitwise."""
    steps = plan.task["steps"]
    expected = _weights_by_rank(plain, steps)
    before = _weights_by_rank(plain, steps - 1)
    found = _weights_by_rank(protected, steps)
    if len(found) != len(expected):
        return {"weight_difference": None, "is_bitwise_equal": False, "are_buffers_equal": True}
    differences = [
        math.dist(own["sketch"], other["sketch"]) / (math.dist(earlier["sketch"], other["sketch"]) or 1.0)
        for own, other, earlier in zip(found, expected, before, strict=True)
    ]
    pairs = list(zip(found, expected, strict=True))
    return {
        "weight_difference": max(differences) if all(map(math.isfinite, differences)) else None,
        "is_bitwise_equal": all(own["digest"] == other["digest"] for own, other in pairs),
        "are_buffers_equal": all(own["buffers"] == other["buffers"] for own, other in pairs),
    }


def _weights_by_rank(outcome: ScriptOutcome, step: int) -> list[dict[str, Any]]:
    records = [each for each in outcome.recorded("weights") if each.data["step"] == step]
    newest = {(each.replica, each.rank): each.data for each in records}
    return [newest[key] for key in sorted(newest)]
