"""The verdicts of `slurm-ft check --training`, on trainings that are made up."""

import math

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.training_check import parts, report
from slurm_ft.training_check.launch import ScriptOutcome, ScriptRecord
from slurm_ft.training_check.verdict import Result, judge

NODE = parts.SurveyedNode({"torch": "2.13.0"}, gpus=2, is_fast=True)
SITE = parts.CheckSite("slurm", 1, NODE, gpus=2)
OFF = "snapshots are off: a snapshot failed (see keeper.log)"


def training(task, kills=(), lost=0, offset=0.0, buffers="b", stall=0.0, ranks=2, events=()):
    """A step takes 0.2 s and every fifth one `stall` more. It moves each weight by 1. A restart takes 3 s."""
    records = []
    now = 0.0
    first = 1
    for attempt, end in enumerate([*(step for step, _ in kills), task["steps"] + 1], start=1):
        for step in range(first, end):
            now += 0.2 + stall * (step % 5 == 0)
            records.append(ScriptRecord(0, attempt, 1, {"kind": "update", "step": step, "time": now}))
        if end <= task["steps"]:
            records.append(ScriptRecord(0, attempt, 1, {"kind": "kill", "step": end, "time": now}))
        now += 2.8
        first = end - lost
    for rank in range(ranks):
        for step in (task["steps"] - 1, task["steps"]):
            value = step + offset * (rank == 1)
            weights = {"kind": "weights", "step": step, "sketch": [value] * 4, "digest": value, "buffers": buffers}
            records.append(ScriptRecord(0, attempt, rank, weights))
    starts = [Event(0.0, Kind.RANKS_STARTED)] * (1 + len(kills))
    return ScriptOutcome("", [*starts, *events], records)


def judged(name, **protected):
    plan = parts.plan(parts.PARTS[name], SITE)
    result = Result(name, "")
    protected.setdefault("kills", plan.task["kills"])
    judge(result, plan, training(plan.task), training(plan.task, **protected))
    return result


def test_good_training_passes_with_its_figures():
    statement = {"protected": True, "lines": ["costs the steps since the last snapshot (every 12 s or sooner); a"]}
    result = judged("fsdp2", lost=7, stall=0.05, events=[Event(0.0, Kind.PROTECTION, data=statement)])
    assert [line.strip() for line in report.result_lines(result)][1:] == [
        "weights: bitwise equal to the plain training's",
        "step time: 210 ms, 1.05 times the plain training's 200 ms",
        "recovery: 3.0 s from the kill to the next update; 7 updates repeated",
        "snapshots: every 12 s or sooner, of 32.0 MB per rank",
    ]
    assert result.verdict == "passed" and not result.remedy


def test_replicas_get_the_price_of_a_step():
    lines = [line.strip() for line in report.result_lines(judged("replicas", stall=0.06))]
    assert "price of a step: +12.0 ms against DDP without slurm-ft" in lines


@pytest.mark.parametrize(
    ("name", "protected", "kind", "text"),
    [
        ("ddp", {"offset": 1e-4}, None, ""),
        ("ddp", {"offset": 0.1}, "weights", "by 0.1 updates"),
        ("ddp", {"offset": math.nan}, "weights", "missing or not finite"),
        ("ddp", {"ranks": 1}, "weights", "missing or not finite"),
        ("ddp", {"buffers": "other"}, "weights", "the buffers differ"),
        ("ddp", {"lost": 1}, "loss", "has cost 1 update, but may cost at most 0"),
        ("ddp", {"kills": [(1, "")]}, "run", "has restarted before the kill"),
        ("ddp", {"kills": []}, "fault", "0 times for 2 kills"),
        ("ddp", {"events": [Event(0.0, Kind.RANKS_STARTED)]}, "fault", "restarted 3 times"),
        ("fsdp1", {"lost": 1}, None, ""),
        ("fsdp1", {"lost": 2}, "loss", "at most 1"),
        ("fsdp1", {"stall": 1.0}, None, ""),
        ("fsdp2", {"lost": 65}, "loss", "has cost 65 updates"),
        ("fsdp2", {"stall": 0.5}, "speed", "snapshots block the training: a step takes 1.50 times as long"),
        ("replicas", {"events": [Event(0.0, Kind.RANKS_STARTED)]}, "fault", "the aborted all-reduce has not failed"),
    ],
)
def test_problem_is_found(name, protected, kind, text):
    result = judged(name, **protected)
    assert [problem.kind for problem in result.problems] == ([kind] if kind else [])
    assert not kind or (text in result.problems[0].text and result.remedy)
    assert ("FAILED" in next(report.result_lines(result))) == bool(kind)


def test_loss_names_the_reason_of_the_statement():
    statement = Event(0.0, Kind.PROTECTION, data={"protected": False, "advice": [OFF, "add a spare"]})
    (problem,) = judged("fsdp1", lost=20, events=[statement]).problems
    assert problem.text.endswith(OFF)


def test_summary_names_the_failed_parts():
    results = [judged("ddp"), judged("fsdp1", lost=9), judged("fsdp2", offset=1.0)]
    assert report.summary(results, 60.0, True) == "ERROR: fsdp1, fsdp2 failed (1 passed, 2 failed, 0 skipped in 60 s)"
    assert report.summary(results[:1], 60.0, False).endswith("No GPU was tested")
