"""Snapshots of sharded states on a GPU that is behind the host, judged against the same script without slurm-ft."""

import importlib.util

import pytest

from tests.gpus.cuda.rig import LAGGING
from tests.processes.frameworks.recipes import ALL_RECIPES_SECONDS, OPTIONS, assert_identical, command, repeated_updates
from tests.processes.local.running import a_run

pytestmark = pytest.mark.compares

FAULT = "1:5:backward"
LONG = pytest.mark.long

FSDP1 = {"wrapper": "fsdp1"}
FSDP2 = {"wrapper": "fsdp2"}
TWO_RANKS = {
    "fsdp1": FSDP1,
    "offload2": {**FSDP2, "offload": True},
}
OTHERS = {
    "unsharded": {**FSDP1, "strategy": "NO_SHARD", "bfloat16": True},
    "original": {**FSDP1, "original": True},
    "offload1": {**FSDP1, "offload": True},
    "fsdp2": FSDP2,
    "zero": {"wrapper": "zero"},
}
FOUR_RANKS = {
    "hybrid1": {**FSDP1, "strategy": "HYBRID_SHARD"},
    "hybrid2": {**FSDP2, "hybrid": True},
}
DEEPSPEED = {f"deepspeed{stage}": {"wrapper": "deepspeed", "stage": stage} for stage in (1, 2, 3)}
SHORT = {"max_steps": 6, "save_strategy": "no", "gradient_accumulation_steps": 1}
TRAINER = {f"fsdp{version}": {**SHORT, "fsdp": True, "fsdp_config": {"version": version}} for version in (1, 2)}
ZERO_CONFIG = {
    "train_micro_batch_size_per_gpu": "auto",
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000},
}
TRAINER_ZERO = {**SHORT, "deepspeed": ZERO_CONFIG}


def train(rig, program, recipes, *options):
    """Returns the run's folder, and its output with the ranks' logs."""
    with_faults = {name: {**recipe, "faults": FAULT} for name, recipe in recipes.items()}
    with a_run(rig.folder) as run:
        rig.variables |= LAGGING
        rig.host(run)
        run.start(*OPTIONS, *options, command=command(program, run.python, **with_faults))
        code, output = run.ended(ALL_RECIPES_SECONDS)
        output += "".join(log.read_text() for log in run.paths.root.rglob("*.log"))
        assert code == 0, output
    for name in recipes:
        assert_identical(run.folder / name, FAULT)
    assert "the patch of" not in output, output
    return run.folder, output


@pytest.mark.parametrize(
    ("program", "ranks", "recipes"),
    [
        pytest.param("shards", 2, TWO_RANKS, id="sharded"),
        pytest.param("shards", 2, OTHERS, id="others", marks=LONG),
        pytest.param("shards", 4, FOUR_RANKS, id="hybrid", marks=LONG),
        pytest.param("shards", 2, DEEPSPEED, id="deepspeed", marks=LONG),
        pytest.param("trainer", 2, TRAINER, id="trainer", marks=LONG),
        pytest.param("trainer", 2, {"deepspeed": TRAINER_ZERO}, id="engine", marks=LONG),
    ],
)
def test_kill_repeats_at_most_one_update(rig, program, ranks, recipes):
    packages = {"deepspeed" for name in recipes if name.startswith("deepspeed")}
    packages |= {"transformers"} if program == "trainer" else set()
    if missing := [package for package in sorted(packages) if not importlib.util.find_spec(package)]:
        pytest.skip(f"needs {missing[0]}")
    folder, _ = train(rig, program, recipes, f"--ranks-per-node={ranks}", "--keeper=snapshot")
    for name in recipes:
        assert len(repeated_updates(folder / name)) <= 1, name
