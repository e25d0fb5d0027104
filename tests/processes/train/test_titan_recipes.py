"""The configs of torchtitan's own integration tests, at a reduced size, with two replicas and a kill."""

import learning_workers as workers
import pytest
import replicas
import titan_workers
from titan_runs import train

STEPS = 16
PER_STEP = "--mode=per-step"
DILOCO = "--sync-steps=2"
STREAMING = "--sync-steps=4 --fragments=2"

# The name, the ranks per replica, the layers and the options.
RECIPES_0_3 = [
    ("llama3_debugmodel_pp2_zbv", 2, 4, STREAMING),
    ("llama3_debugmodel_gradient_accumulation", 2, 1, f"{PER_STEP} --constant-batch"),
    ("llama3_debugmodel_hf_checkpoint_save", 2, 1, DILOCO),
    ("llama3_debugmodel_tp2_pp2_gpipe", 4, 2, DILOCO),
    ("deepseek_v3_debugmodel_hsdp2x2_ep2", 4, 2, STREAMING),
    ("qwen3_debugmodel_moe_param_groups_fsdp2_tp2_ep4", 4, 1, PER_STEP),
]
RECIPES_0_4 = [
    ("qwen3_debugmodel", 2, 2, STREAMING),
    ("deepseek_v3_debugmodel", 1, 2, STREAMING),
]
RECIPES = RECIPES_0_4 if titan_workers.HAS_ENGINE else RECIPES_0_3


def case(name, ranks, layers, options):
    """Eight ranks need both cores of a small machine to finish in time."""
    return pytest.param(name, ranks, layers, options, id=name, marks=pytest.mark.serial if ranks == 4 else ())


@pytest.mark.long
@pytest.mark.parametrize(("name", "ranks", "layers", "options"), [case(*recipe) for recipe in RECIPES])
def test_a_recipe_learns_and_heals(start_run, in_fork, tmp_path, name, ranks, layers, options):
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    run.environment |= {"RECIPE": name, "LAYERS": str(layers)}
    arguments = (*workers.write_language(tmp_path), f"--steps={STEPS}", "--batch-size=4", "--seed=1", *options.split())
    train(run, "learning_workers:recipe", *arguments, ranks=ranks, kill_at=6)
    assert "healed from a peer" in run.log(1)
    for replica in range(2):
        losses = [loss for _, loss in replicas.losses(run.agent.events, replica)]
        print(f"{name}, replica {replica}: the loss went from {losses[0]:.2f} to {losses[-1]:.2f}")
        assert max(losses[-3:]) < 0.6 * losses[0], losses
    for rank in range(ranks):
        in_fork(titan_workers.assert_same_weights, run.folder / f"weights.0.{rank}", run.folder / f"weights.1.{rank}")
