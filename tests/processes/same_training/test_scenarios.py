"""The generator and the verdict, without running a training."""

import copy

import pytest

from tests.processes.same_training import outcome, project, repetition, verdict
from tests.processes.same_training.plugin import expand
from tests.processes.same_training.scenario import (
    CI_SCENARIOS,
    FIRST_SEED_OF_EXTENSIONS,
    LONG_SCENARIOS,
    THEMES,
    VALUES,
    Scenario,
    draw,
    parse,
)

FRONTS = set(VALUES["front"])


def values(scenarios, name):
    return {getattr(scenario, name) for scenario in scenarios}


def test_ci_disturbs_every_front_end_and_has_every_scope_of_a_fault():
    scenarios = list(map(parse, CI_SCENARIOS))
    assert values(scenarios, "front") == FRONTS
    assert values(scenarios, "scope") == set(VALUES["scope"]) - {"none"}


@pytest.mark.parametrize("name", sorted(VALUES.keys() - {"step"}))
def test_fixed_scenarios_have_every_value(name):
    assert values(map(parse, CI_SCENARIOS + LONG_SCENARIOS), name) == set(VALUES[name])


def test_old_seeds_keep_their_meaning():
    assert draw(770016) == parse(
        "unseeded,stream,best_model,save_steps=3,resumes,directory=hydra,several=loop,skips_finished,"
        "scope=rank,step=2,training=1"
    )


def test_fixed_scenarios_fail_every_phase_and_lose_a_job_of_every_front_end():
    disturbed = [scenario for scenario in map(parse, CI_SCENARIOS + LONG_SCENARIOS) if scenario.scope != "none"]
    assert values(disturbed, "phase") == set(VALUES["phase"])
    for scope in ("rank", "job"):
        assert values([scenario for scenario in disturbed if scenario.scope == scope], "front") == FRONTS


def test_scripts_compile_and_import_only_their_framework():
    extended = range(FIRST_SEED_OF_EXTENSIONS, FIRST_SEED_OF_EXTENSIONS + 4 * len(THEMES))
    for scenario in map(draw, [*range(60), *extended]):
        script = project.render(scenario, f"{scenario.front}.py.j2")
        compile(script, str(scenario), "exec")
        assert ("transformers" in script) == (scenario.front == "trainer")
        assert parse(str(scenario)) == scenario


def test_command_line_takes_seeds_ranges_and_fields():
    assert list(expand("3 5-6,scope=none stream")) == ["3", "5,scope=none", "6,scope=none", "stream"]
    assert parse("front=trainer,stream,ranks=1") == Scenario(front="trainer", stream=True, ranks=1)
    for text, message in [("steam", "none of"), ("scope=node", "must be one of"), ("guard", "needs resumes")]:
        with pytest.raises(ValueError, match=message):
            parse(text)


def update(step, examples=None, training="first", seeds="a"):
    place = {"training": training, "rank": 0, "step": step}
    return {"kind": "update", **place, "examples": examples or [[step]], "seeds": seeds}


FAULT = {"kind": "fault"}
FINISHED = {"kind": "finished", "training": "first", "rank": 0}
EXPECTED = outcome.Outcome([update(1), update(2), FINISHED], {"result": ["a"]}, {"logs": [(1, "0.5"), (2, "0.4")]})
STOP = {"code": 1, "output": f"out {project.GUARD_MESSAGE}", "results": {}, "records": [update(1), FAULT]}


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({}, None),
        ({"records": [update(1), FAULT, update(1), update(2)]}, None),
        ({"records": [update(1), update(2, [[7]]), FAULT, update(2)]}, "other examples"),
        ({"records": [update(1), update(2), update(3)]}, "other examples"),
        ({"records": [update(2)]}, "never made"),
        ({"records": [*EXPECTED.records, FAULT, update(2)]}, "trained again"),
        ({"results": {"result": ["b"]}}, "instead of"),
        ({"results": {"result": ["a", "a"]}}, "instead of"),
        ({"results": {}}, "is missing"),
        ({"logs": {"logs": [(2, "0.4")]}}, "lacks the steps [1]"),
        ({"logs": {"logs": [(1, "0.5"), (2, "0.4"), (2, "0.4")]}}, "repeated rows for [2]"),
        (STOP, None),
        (STOP | {"output": "failed"}, "named none"),
        (STOP | {"destroyed": ["out/last.ckpt"]}, "destroyed"),
        (STOP | {"results": {"result": ["b"]}}, "instead of"),
    ],
)
def test_verdict(changes, problem):
    actual = copy.copy(EXPECTED)
    vars(actual).update(changes)
    found = verdict.problems(parse("ranks=1,resumes,guard,scope=rank,named"), EXPECTED, actual)
    assert [problem in line for line in found] == ([True] if problem else [])


RERUN = {"kind": "rerun"}
REFUSAL = {"code": verdict.REFUSED, "output": "resubmit with --force-resume", "results": {}, "logs": {}}


@pytest.mark.parametrize(
    ("rerun", "changes", "problem"),
    [
        ("unchanged", {}, None),
        ("unchanged", REFUSAL, "named none"),
        ("edited", REFUSAL, None),
        ("edited", REFUSAL | {"code": 1}, "instead of 93"),
        ("edited", {"results": {"result": ["the old model"]}}, "instead of"),
    ],
)
def test_verdict_of_a_rerun(rerun, changes, problem):
    actual = copy.copy(EXPECTED)
    vars(actual).update({"records": [*EXPECTED.records, RERUN]} | changes)
    found = verdict.problems(parse(f"ranks=1,save_steps=0,named,rerun={rerun}"), EXPECTED, actual)
    assert [problem in line for line in found] == ([True] if problem else [])


@pytest.mark.parametrize(("save_steps", "earliest"), [(0, 0), (3, 6), (4, 8)])
def test_rerun_repeats_only_the_steps_after_the_last_checkpoint(save_steps, earliest):
    rollback = repetition.Rollback("first", reached=8, resumed=0, earlier=[FINISHED, RERUN])
    scenario = parse(f"front=trainer,ranks=1,save_steps={save_steps},rerun=unchanged")
    assert repetition.earliest_step(scenario, rollback) == earliest


@pytest.mark.parametrize(("shared", "repeated", "earliest"), [("true", 1, 0), ("true", 0, 8), ("false", 1, 8)])
def test_rerun_of_another_training_overwrites_the_checkpoints_of_a_shared_directory(shared, repeated, earliest):
    earlier = [update(8), RERUN, *[update(1)] * repeated]
    rollback = repetition.Rollback("second", reached=8, resumed=0, earlier=earlier)
    scenario = parse(f"front=trainer,ranks=1,save_steps=4,several=shell,shared_directory={shared},rerun=unchanged")
    assert repetition.earliest_step(scenario, rollback) == earliest


@pytest.mark.parametrize(
    ("fields", "earliest"),
    [
        ("scope=rank", 6),
        ("scope=rank,every_step", 7),
        ("scope=job,every_step", 6),
        ("scope=job,fault=stop", 8),
        ("scope=job,fault=stops", 6),
        ("scope=job,fault=stops,every_step", 7),
    ],
)
def test_what_a_sharded_training_may_repeat_depends_on_the_mode(fields, earliest):
    rollback = repetition.Rollback("first", reached=8, resumed=0, earlier=[FAULT])
    assert repetition.earliest_step(parse(f"front=lightning,fsdp,save_steps=3,{fields}"), rollback) == earliest


def test_new_seeds_draw_both_modes_of_snapshots():
    scenarios = map(draw, range(FIRST_SEED_OF_EXTENSIONS, FIRST_SEED_OF_EXTENSIONS + 200))
    assert values([scenario for scenario in scenarios if scenario.fsdp], "every_step") == {False, True}


def test_training_in_doubt_may_start_over_but_must_end_with_the_right_model():
    scenario = parse("save_steps=0,several=loop,differ=loss,scope=rank")
    actual = copy.copy(EXPECTED)
    actual.records = [update(1), FAULT, *EXPECTED.records]
    assert not verdict.problems(scenario, EXPECTED, actual)
    assert verdict.harmless_outcome(scenario, actual) == "repeated work"

    (problem,) = verdict.problems(parse(f"{scenario},differ=lr"), EXPECTED, actual)
    assert "although step 1 was safe" in problem

    actual.results = {"result": ["b"]}
    (problem,) = verdict.problems(scenario, EXPECTED, actual)
    assert "instead of" in problem


def test_unseeded_trainings_must_not_share_their_random_state():
    duplicates = outcome.Outcome([update(1), update(1, training="second")], {}, {})
    (problem,) = verdict.problems(parse("ranks=1,unseeded,save_steps=0,several=loop"), duplicates, duplicates)
    assert "same random state" in problem


def test_undisturbed_run_must_not_stop():
    actual = outcome.Outcome(logs={}, **STOP)
    (problem,) = verdict.problems(parse("ranks=1,resumes,guard"), EXPECTED, actual)
    assert "undisturbed run was stopped" in problem


def test_linked_directory_counts_once_and_a_moved_file_is_not_destroyed(tmp_path):
    first = tmp_path / "out" / "20250101-000000-000001"
    first.mkdir(parents=True)
    (first / "result-first.json").write_text("a")
    (first / "model.safetensors").write_text("b")
    first.with_name("20250101-000000-000002").symlink_to(first)
    assert outcome.read(tmp_path, tmp_path / "none").results == {"out/DATE/result-first.json": ["a"]}

    before = outcome.valuable_files(tmp_path)
    (first / "result-first.json").rename(tmp_path / "moved")
    (first / "model.safetensors").write_text("c")
    assert outcome.missing(before, tmp_path) == [str(first / "model.safetensors")]
