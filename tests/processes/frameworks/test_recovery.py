"""Trainer, Lightning and keep() under real faults, judged against the same script without slurm-ft's protection."""

import os

import pytest

from slurm_ft.core.events import Kind
from tests.processes.frameworks import recipe_runs
from tests.processes.frameworks.recipe_runs import finish, start, stated_costs
from tests.processes.frameworks.recipes import (
    ALL_RECIPES_SECONDS,
    added_waits,
    assert_no_loss,
    records,
    repeated_updates,
    results,
)

run = recipe_runs.run  # the fixture


def train(run, program, recipes, ranks=3):
    start(run, program, recipes, ranks=ranks)
    return finish(run)


STOPS_EARLY = {"patience": 2, "save_steps": 4, "load_best_model_at_end": True}
VARIANTS = {
    "trainer": {
        "workers": {"dataloader_num_workers": 1, "max_steps": 9, "faults": "1:9:forward"},
        "stream": {"stream": True, "faults": "0:7:forward 1:10:forward"},
        "uneven": {"gradient_accumulation_steps": 5, "max_steps": 7, "faults": "1:3:forward 0:7:forward"},
        "early": {**STOPS_EARLY, "faults": "1:9:forward 0:0:end"},
        "hook": {"epoch_hook": True, "faults": "1:4:forward"},
        "single": {"gradient_accumulation_steps": 1, "save_strategy": "no", "faults": "1:4:forward 2:4:forward"},
    },
    "lightning": {
        "hooks": {"kind": "WithHooks", "faults": "1:3:forward 0:5:save 1:7:forward 0:0:end"},
        "logged": {"logger": True, "enable_progress_bar": True, "val_check_interval": 8, "faults": "1:6:forward"},
        "stateful": {"stateful": True, "faults": "1:9:forward"},
        "stream": {"stream": True, "faults": "1:4:forward"},
        "manual": {"kind": "Manual", "accumulate_grad_batches": 1, "faults": "1:7:backward"},
    },
    "trl": {"lora": {"faults": "0:4:forward"}},
    "keep": {
        "ddp": {"wrapper": "ddp", "faults": "1:2:forward 0:4:update 2:7:forward:raise 0:10:backward"},
        "accelerate": {"wrapper": "accelerate", "faults": "1:4:forward 0:9:backward"},
    },
}


@pytest.mark.parametrize(
    "program",
    [
        pytest.param("keep", marks=pytest.mark.long),
        "trainer",
        "lightning",
        pytest.param("trl", marks=pytest.mark.long),
    ],
)
def test_failures_lose_no_update(run, program):
    output = train(run, program, VARIANTS[program])
    for name, recipe in VARIANTS[program].items():
        assert_no_loss(run.folder / name, recipe["faults"])
    assert "did not resume exactly" not in output
    assert "nothing" in stated_costs(run)


@pytest.mark.long
def test_ranks_that_die_together_lose_no_update_while_each_has_a_partner(run):
    """Of five ranks, rank 0 has the partners 1 and 3."""
    faults = "0:2:forward 1:2:forward 2:5:update 4:9:backward"
    train(run, "keep", {"five": {"wrapper": "ddp", "faults": faults}}, ranks=5)
    assert_no_loss(run.folder / "five", faults)


@pytest.mark.long
@pytest.mark.parametrize(("program", "options"), [("trainer", {"fp16": True}), ("lightning", {"ema": True})])
def test_kill_on_a_gpu(rig, run, program, options):
    rig.host(run)
    train(run, program, {"gpu": {"max_steps": 5, "faults": "0:3:backward", **options}}, ranks=2)
    assert_no_loss(run.folder / "gpu", "0:3:backward")
    if program == "trainer":  # one for the small state, and one for the exchange
        assert added_waits(run.folder / "gpu", 5) == 2


def test_one_rank_without_the_hooks_makes_all_use_the_frameworks_checkpoint(run):
    output = train(run, "trainer", {"own": {"own_loop": 1, "augment": False, "faults": "0:9:forward"}}, ranks=2)
    assert repeated_updates(run.folder / "own") == [6, 7, 8]
    assert stated_costs(run)[-1] == "since_checkpoint"
    plain, resumed = (results(run.folder / "own" / variant)[0][0] for variant in ("plain", "protected"))
    assert resumed == plain
    assert "WithOwnLoop has its own training loop, so a restart uses the last ordinary checkpoint" in output


@pytest.mark.long
@pytest.mark.parametrize("program", ["trainer", "lightning"])
def test_stop_and_fallback_use_the_frameworks_checkpoint(run, program):
    """The first recipe fails three times at one step, so it goes back to the checkpoint of step 5."""
    recipes = {"again": {"augment": False, "faults": "1:9:forward:raise " * 3}, "stop": {"faults": "0:1:forward:wait"}}
    start(run, program, recipes, ranks=2)
    folder = run.folder / "stop" / "protected"
    run.wait_until((folder / "fault-0").exists, seconds=ALL_RECIPES_SECONDS)
    assert repeated_updates(run.folder / "again") == [6, 7, 8]
    assert list(run.paths.root.rglob("set-aside/step-8*"))
    plain, resumed = (
        {(row["rank"], *row["at"], row["data"]) for row in records(run.folder / "again" / variant, "batch")}
        for variant in ("plain", "protected")
    )
    assert resumed == plain

    run.head.terminate()
    run.until(Kind.SAVE_ASKED)
    (folder / "continue-0").touch()
    saved = run.until(Kind.SAVE_ENDED).data
    run.ended()
    assert os.path.basename(saved["path"]) in ("checkpoint-3", "slurm-ft-step=3.ckpt") and os.path.exists(saved["path"])
