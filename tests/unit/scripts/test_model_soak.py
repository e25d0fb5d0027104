"""The soak's plan of faults, and its verdict on the model, the lost work and what a stop calls saved."""

from collections import Counter
from itertools import islice

import pytest
from model_soak import plan, verdict
from model_soak.records import Reader, Record
from model_soak.verdict import Farewell, Strike

from slurm_ft.core.checkpoints import SHARED, Checkpoint
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.protection import Setup, StateDescription, assess
from slurm_ft.observe import results
from slurm_ft.observe.event_text import describe_jit

DDP = StateDescription(jit=True, resumes=True, own_checkpoints=True)
EVERY_STEP = StateDescription(snapshots=True, snapshot_steps=1)
PACED = StateDescription(snapshots=True, snapshot_seconds=9)
A, B = ("node0",), ("node1",)


def trained(attempt, first, last, ranks=(0, 1)):
    """Attempt 1 makes update N at time N, and attempt 2 a thousand seconds later."""
    return [
        Record(1000 * (attempt - 1) + step, attempt, rank, f"node{rank}", 0, step, f"w{rank}.{step}", f"{step},{rank}")
        for step in range(first, last + 1)
        for rank in ranks
    ]


def restarted(resumed):
    return trained(1, 1, 100) + trained(2, resumed + 1, resumed + 2)


def stated(description, t=1.0):
    statement = assess([description], Setup(nodes=2, ranks=2, copies=2))
    return Event(t, Kind.PROTECTION, None, statement.to_json())


def test_repeated_updates_that_equal_the_reference_are_right():
    assert verdict.wrong_updates(restarted(90), trained(1, 1, 100)) == []


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"weights": "other"}, "update 100 of rank 1 gave other weights"),
        ({"examples": "7"}, "update 100 of rank 1 trained the examples 7 instead of 100,1"),
        ({"step": 101}, "update 101 of rank 1 is not in the reference"),
    ],
)
def test_one_wrong_update_is_found_although_a_later_attempt_repeats_it(change, message):
    *first, last = trained(1, 1, 100)
    (problem,) = verdict.wrong_updates([*first, last._replace(**change), *trained(2, 99, 100)], trained(1, 1, 100))
    assert problem == f"wrong model: attempt 1 resumed step 0, and {message}"


@pytest.mark.parametrize(
    ("description", "faults", "oldest"),
    [
        pytest.param(DDP, [], 100, id="restart without a fault"),
        pytest.param(DDP, [(100.5, "kill", 1, A)], 100, id="rank"),
        pytest.param(DDP, [(100.5, "head", 1, A), (101, "keeper", 1, A)], 100, id="one node twice"),
        pytest.param(DDP, [(100.5, "kill", 1, A), (101, "controller", 1, B)], 100, id="rank and controller"),
        pytest.param(DDP, [(100.5, "kill", 1, A), (105, "kill", 2, B)], 100, id="rank of the restart"),
        pytest.param(DDP, [(100.5, "kill", 1, A), (101, "kill", 1, B)], 45, id="survivor"),
        pytest.param(DDP, [(100.5, "kill", 1, A), (101, "keeper", 1, B)], 45, id="survivor's keeper"),
        pytest.param(DDP, [(50, "keeper", 1, B), (100.5, "kill", 1, A)], 100, id="keeper long before"),
        pytest.param(DDP, [(100.5, "kill", 1, A), (2000, "keeper", 2, B)], 100, id="keeper after the recovery"),
        pytest.param(EVERY_STEP, [(100.5, "kill-all", 1, A + B)], 99, id="snapshots need no survivor"),
        pytest.param(EVERY_STEP, [(100.5, "host", 1, B)], 99, id="node"),
        pytest.param(EVERY_STEP, [(95.5, "keeper", 1, A), (100.5, "kill", 1, A)], 94, id="keeper shortly before"),
        pytest.param(PACED, [(100.5, "kill", 1, A)], 90, id="paced"),
        pytest.param(PACED, [(95.5, "hang", 1, A)], 85, id="steps after a hang"),
    ],
)
def test_a_restart_may_repeat_exactly_what_the_statement_allows(description, faults, oldest):
    strikes = [Strike(*fault) for fault in faults]
    events = [
        stated(description),
        Event(45.5, Kind.CHECKPOINT_ENDED, 0, {"step": 45, "complete": True}),
        Event(90.5, Kind.CHECKPOINT_ENDED, 0, {"step": 90, "complete": False}),
        stated(StateDescription(), t=500.0),
    ]
    assert verdict.lost_work(restarted(oldest), strikes, events) == []
    (problem,) = verdict.lost_work(restarted(oldest - 1), strikes, events)
    assert f"resumed step {oldest - 1} instead of {oldest} or later" in problem


def test_the_loss_of_both_keepers_may_cost_everything():
    strikes = [Strike(100.5, "host", 1, A), Strike(101, "keeper", 1, B)]
    assert verdict.lost_work(restarted(0), strikes, [stated(EVERY_STEP)]) == []


def test_an_update_that_only_one_rank_has_made_may_be_repeated():
    records = trained(1, 101, 101, ranks=[0]) + restarted(100)
    assert verdict.lost_work(sorted(records), [Strike(100.5, "kill", 1, B)], [stated(DDP)]) == []


def test_the_messages_of_slurm_ft_are_understood():
    saved = describe_jit({"complete": True, "step": 7})
    assert verdict.saved_step(saved) == 7
    assert verdict.saved_step(f"{saved}\n{describe_jit({'lost': True, 'step': 7})}") is None
    assert verdict.saved_step(results.lines({SHARED: Checkpoint(step=9, path="out", t=0.0)})[0]) == 9


def test_the_next_job_must_resume_what_was_called_saved():
    strikes = (Strike(99.5, "stop", 1), Strike(101, "keeper", 1, A))
    farewell = Farewell(describe_jit({"complete": True, "step": 100}), strikes, 1)
    assert verdict.false_claims(restarted(100), [farewell]) == []
    assert verdict.false_claims(restarted(0), [farewell._replace(text="nothing was saved")]) == []
    assert verdict.false_claims(restarted(99), [farewell]) == [
        "the job of attempt 1 called step 100 saved, but the next one resumed step 99"
    ]


def test_a_stop_without_a_fault_must_save():
    farewell = Farewell(describe_jit({"complete": True, "step": 98}), (Strike(98.5, "stop", 1),), 1)
    assert verdict.false_claims(restarted(98), [farewell]) == []
    assert verdict.false_claims(restarted(98), [farewell._replace(strikes=(Strike(99.5, "stop", 1),))]) == [
        "the job of attempt 1 was asked to end at step 99, but the newest that it called saved is 98"
    ]


def test_a_line_that_is_still_being_written_is_read_later(tmp_path):
    reader = Reader(tmp_path)
    (tmp_path / "rank-0.jsonl").write_text("[1, 1, 0]\n[2, 1,")
    assert reader.read() == [Record(1, 1, 0)]
    (tmp_path / "rank-0.jsonl").write_text("[1, 1, 0]\n[2, 1, 0]\n")
    assert reader.read() == [Record(1, 1, 0), Record(2, 1, 0)]


def draw(seed, kinds=tuple(plan.WEIGHTS)):
    return list(islice(plan.episodes(seed, kinds), 300))


def test_a_seed_fixes_a_plan_with_all_kinds_and_moments():
    assert draw(1) == draw(1) != draw(2)
    assert {episode.faults[0].kind for episode in draw(1)} == set(plan.WEIGHTS)
    pairs = [episode.faults for episode in draw(1) if len(episode.faults) == 2]
    assert any(second.in_restart for _, second in pairs)
    assert any(first.kind == "stop" for first, _ in pairs)


@pytest.mark.parametrize("kinds", [tuple(plan.WEIGHTS), ("host",), ("keeper", "controller")])
def test_no_job_gets_more_faults_than_it_is_meant_to_survive(kinds):
    in_job = Counter()
    for episode in draw(1, kinds):
        in_job.update(fault.kind for fault in episode.faults)
        for group, limit in plan.LIMITS.items():
            assert sum(in_job[kind] for kind in group) <= limit
        if plan.ENDS_JOB & in_job.keys():
            in_job.clear()
