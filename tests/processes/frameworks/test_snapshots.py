"""A sharded state resumes from the keepers' snapshots: by default, and with one at every step."""

# ruff: noqa: F811 (the fixture `run` is imported)

import importlib.util
import os
import signal

import pytest

from slurm_ft.core.events import Kind
from tests.processes.frameworks.recipe_runs import finish, run, start, stated_costs  # noqa: F401
from tests.processes.frameworks.recipes import added_waits, assert_identical, records, repeated_updates
from tests.support.snapshots import newest_snapshot, read_piece

LONG = pytest.mark.long
EVERY_STEP = "--keeper=snapshot"
SHARDED = {
    "keep": {"wrapper": "fsdp"},
    "lightning": {"kind": "Sharded"},
    "trainer": {"fsdp": True, "fsdp_config": {"version": 2}, "max_steps": 8, "save_strategy": "no"},
}
SAVES_SHARDS = {"fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}, "save_strategy": "steps"}
SLOW = {"slow_steps": 6}
"""Three steps lead to the first snapshot: one sets the pause, one allocates the memory, and one takes it."""


@pytest.fixture
def start_sharded(request, run):
    def start_sharded(program, recipes, *options):
        if program == "trainer":  # Accelerate shards only on an accelerator
            request.getfixturevalue("rig").host(run)
        start(run, program, recipes, *options, ranks=2)

    return start_sharded


def wait_for_fault(run, name, number=0):
    run.wait_until((run.folder / name / "protected" / f"fault-{number}").exists)


def release(run, name, number=0):
    (run.folder / name / "protected" / f"continue-{number}").touch()


def wait_for_snapshot(run, copies=1, step=1):
    def found():
        manifest = newest_snapshot(run.paths, copies)
        return manifest if manifest and manifest.step >= step else None

    return run.wait_until(found, what=f"a snapshot of step {step} or later, on {copies} nodes")


def sources(run, attempt):
    """Returns from where and at which step the ranks of an attempt have resumed."""
    phases = [event.data for event in run.events(Kind.PHASE)]
    return {each["source"]: each["source_step"] for each in phases if "source" in each and each["attempt"] == attempt}


def assert_repeats_only_after(folder, step):
    """A later snapshot may have been completed since the test has seen that of `step`."""
    assert [each for each in repeated_updates(folder) if each <= step] == []


@pytest.mark.parametrize(
    "program", ["keep", pytest.param("trainer", marks=LONG), pytest.param("lightning", marks=LONG)]
)
def test_by_default_a_killed_rank_costs_the_steps_since_the_last_snapshot(run, start_sharded, program):
    faults = "1:7:forward:wait 1:7:forward"
    recipes = {"default": {**SHARDED[program], **SLOW, "faults": faults}}
    if program == "lightning":  # its checkpoint would be newer than the snapshot
        recipes["default"] |= {"callbacks": [], "enable_checkpointing": False}
    if program == "keep":
        recipes["zero"] = {"wrapper": "zero", "every": 2, "faults": "1:4:forward"}
    start_sharded(program, recipes)
    wait_for_fault(run, "default")
    step = wait_for_snapshot(run).step
    release(run, "default")
    output = finish(run)

    for name, recipe in recipes.items():
        assert_identical(run.folder / name, recipe["faults"])
    assert_repeats_only_after(run.folder / "default", step)
    if program == "keep":
        assert repeated_updates(run.folder / "zero") == [3]
    if program == "trainer":  # one of these steps may have a meeting of the ranks
        assert min(added_waits(run.folder / "default", each, attempt=1) for each in (5, 6)) <= 2
    assert "since_snapshot" in stated_costs(run) and "nothing" not in stated_costs(run)
    assert "at most one update" not in output


@LONG
@pytest.mark.parametrize("program", ["lightning", "trainer"])  # test_lagging_gpu.py has `keep`
def test_with_the_option_a_killed_rank_costs_at_most_one_update(run, start_sharded, program):
    start_sharded(program, {"fsdp": {**SHARDED[program], "faults": "1:4:forward"}}, EVERY_STEP)
    output = finish(run)
    assert_identical(run.folder / "fsdp", "1:4:forward")
    assert repeated_updates(run.folder / "fsdp") in ([], [3])
    assert "at most one update" in output
    if program == "trainer":
        assert added_waits(run.folder / "fsdp", 6) <= 2


@LONG
@pytest.mark.parametrize(
    ("program", "recipe", "option"),
    [
        ("lightning", {"kind": "ShardedWithHook"}, "--keeper=off"),
        ("lightning", {"kind": "ShardedWithStepHook"}, EVERY_STEP),
        ("trainer", {**SHARDED["trainer"], "epoch_hook": True}, EVERY_STEP),
        ("trainer", {**SHARDED["trainer"], **SAVES_SHARDS, "epoch_hook": True}, "--keeper=off"),
    ],
)
def test_shards_that_a_repeated_hook_changes_are_loaded_again(run, start_sharded, program, recipe, option):
    faults = "1:8:forward"
    start_sharded(program, {"hook": {**recipe, "faults": faults}}, option)
    output = finish(run)
    assert "the state was loaded again" in output
    assert ("changes the model before its update" in output) == (recipe.get("kind") == "ShardedWithStepHook")
    assert_identical(run.folder / "hook", faults)


@pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="needs DeepSpeed")
def test_deepspeed_resumes_from_a_snapshot(run, start_sharded):
    recipe = {"wrapper": "deepspeed", "every": 2, "faults": "1:4:forward"}
    recipes = {f"stage{stage}": {**recipe, "stage": stage} for stage in (1, 2, 3)}
    start_sharded("keep", recipes)
    finish(run)
    for name in recipes:
        assert_identical(run.folder / name, "1:4:forward")
        assert repeated_updates(run.folder / name) == [3]
    assert "since_snapshot" in stated_costs(run) and "nothing" not in stated_costs(run)


@LONG
@pytest.mark.parametrize("is_default", [True, False], ids=["default", "every step"])
def test_rank_that_dies_in_the_last_update_finds_the_snapshot_of_one_that_has_closed(run, start_sharded, is_default):
    faults = "1:12:after:wait 1:12:after"
    recipe = {"wrapper": "fsdp", "faults": faults, **(SLOW if is_default else {"every": 1})}
    start_sharded("keep", {"last": recipe})
    wait_for_fault(run, "last")
    run.wait_until(lambda: records(run.folder / "last" / "protected", "result"), what="rank 0 has closed")
    step = wait_for_snapshot(run, step=1 if is_default else 11).step
    release(run, "last")
    finish(run)
    assert_identical(run.folder / "last", faults)
    assert_repeats_only_after(run.folder / "last", step)


@LONG
@pytest.mark.parametrize("program", sorted(SHARDED))
def test_failure_after_the_training_repeats_no_update(run, start_sharded, program):
    faults = "0:0:end:wait 0:0:end"
    start_sharded(program, {"end": {**SHARDED[program], "faults": faults}})
    wait_for_fault(run, "end")
    run.wait_until(lambda: records(run.folder / "end" / "protected", "result"), what="rank 1 has finished too")
    last = records(run.folder / "end" / "protected", "update")[-1]["step"]
    final = wait_for_snapshot(run, step=last)
    assert not [place for place in final.paths if (place / final.name).exists()]
    release(run, "end")
    finish(run)
    assert_identical(run.folder / "end", faults)
    assert repeated_updates(run.folder / "end") == []


@LONG
@pytest.mark.parametrize(
    ("program", "is_default"), [("keep", False), ("trainer", True)], ids=["keep-every step", "trainer-default"]
)
def test_failure_in_the_second_training_repeats_nothing_of_the_first(run, start_sharded, program, is_default):
    faults = "1:107:forward:wait 1:107:forward"
    recipe = {**SHARDED[program], **(SLOW if is_default else {}), "trainings": 2, "faults": faults}
    start_sharded(program, {"two": recipe}, *([] if is_default else [EVERY_STEP]))
    wait_for_fault(run, "two")
    step = wait_for_snapshot(run, step=1 if is_default else 6).step
    release(run, "two")
    finish(run)
    assert_identical(run.folder / "two", faults)
    assert step <= 6  # a later one would be the first training's
    assert_repeats_only_after(run.folder / "two", 100 + step)


@LONG
@pytest.mark.parametrize(
    ("wrapper", "is_default"), [("hsdp", True), ("zero", False)], ids=["hsdp-default", "zero-every step"]
)
def test_replicated_tensors_are_rebuilt_from_slices_after_a_killed_rank_and_a_lost_node(
    run, start_sharded, wrapper, is_default
):
    """Two nodes with two ranks each. At this width, even half of a weight is large enough to be sliced."""
    faults = "1:7:forward:wait 1:7:forward 2:10:forward:wait"
    recipe = {"wrapper": wrapper, "width": 1101, "faults": faults, **(SLOW if is_default else {})}
    options = (
        "--nodes-per-replica=2",
        "--spares=1",
        "--standby=off",
        *([] if is_default else [EVERY_STEP, "--copies=2"]),
    )
    start_sharded("keep", {"wide": recipe}, *options)
    wait_for_fault(run, "wide")
    first = wait_for_snapshot(run, copies=2, step=1 if is_default else 6)
    assert b'"replicated"' in read_piece(run.paths, first, rank=0)
    release(run, "wide")

    wait_for_fault(run, "wide", 2)
    second = wait_for_snapshot(run, copies=2, step=first.step if is_default else 9)
    (keeper,) = [event.data["pid"] for event in run.events(Kind.KEEPER) if event.data["hosts"] == ["local1"]]
    os.kill(keeper, signal.SIGSTOP)  # the injected fault does not reach it
    run.inject(0, "host", rank=2)
    run.wait_until(lambda: len(sources(run, attempt=3)) == 2)
    os.kill(keeper, signal.SIGKILL)
    finish(run)
    assert_identical(run.folder / "wide", faults)
    assert [event.data["bad"] for event in run.events(Kind.HOST_REPLACED)] == ["local1"]
    assert sources(run, attempt=2).keys() == {"snapshot"} and sources(run, attempt=2)["snapshot"] >= first.step
    assert sources(run, attempt=3).keys() == {"snapshot", "neighbour"}
    assert sources(run, attempt=3)["neighbour"] >= second.step
