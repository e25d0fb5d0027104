"""Each mode of `titan` learns, and DiLoCo has the right fragments and outer optimizer."""

import learning_workers as workers
import pytest
import replicas
import titan_workers
from titan_runs import TENSOR, train

STEPS = 60
MODES = {
    "per-step": ("--mode", "per-step"),
    "diloco": ("--sync-steps", "4"),
    "streaming": ("--sync-steps", "4", "--fragments", "2"),
}
TIED = "learning_workers:tied"
has_lora = pytest.mark.skipif(
    titan_workers.HAS_ENGINE and not titan_workers.HAS_PRECISION, reason="has no LoRA config for torchtitan 0.4"
)


@pytest.fixture
def language(tmp_path):
    return workers.write_language(tmp_path)


def assert_learned(run):
    loss = replicas.mean_final_loss(run.agent.events, run.replicas, STEPS)
    print("final loss", loss)
    assert 0.9 * workers.ENTROPY < loss < 0.55 * workers.WITHOUT_CONTEXT


@pytest.mark.parametrize(
    ("mode", "config"), [("per-step", "tied"), ("diloco", "tied"), ("streaming", "tied"), ("streaming", "untied")]
)
def test_each_mode_learns(start_run, language, mode, config):
    run = start_run(2, min_replicas=2)
    train(run, f"learning_workers:{config}", *language, *MODES[mode], f"--steps={STEPS}", "--lr=0.01")
    assert_learned(run)


@pytest.mark.long
@pytest.mark.parametrize("parallelism", [(), TENSOR], ids=["fsdp", "tp"])
def test_sharded_tied_weights_learn_in_fragments_despite_a_kill(start_run, language, parallelism):
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(run, TIED, *language, *MODES["streaming"], f"--steps={STEPS}", "--lr=0.01", *parallelism, ranks=2, kill_at=9)
    assert_learned(run)


@pytest.mark.long
@has_lora
def test_lora_learns_in_more_fragments_than_layers_despite_a_kill(start_run, in_fork, language):
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(
        run, "learning_workers:lora", *language, "--sync-steps=4", "--fragments=4", "--steps=24", "--lr=0.01", kill_at=6
    )
    assert replicas.mean_final_loss(run.agent.events, 2, 24, last=4) < 6  # it starts at 8
    in_fork(titan_workers.assert_same_weights, run.folder / "weights.0.0", run.folder / "weights.1.0")


@has_lora
@pytest.mark.parametrize(
    "mode",
    [
        pytest.param(MODES["per-step"], id="per-step"),
        pytest.param(MODES["streaming"], id="streaming", marks=pytest.mark.long),
        pytest.param(("--mode", "local-sgd", "--sync-steps", "2"), id="local-sgd", marks=pytest.mark.long),
    ],
)
def test_a_heal_of_lora_moves_no_frozen_weights(start_run, in_fork, language, mode):
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    # The default backend of torchtitan 0.3 unfreezes all weights.
    keeps_frozen = () if titan_workers.HAS_ENGINE else ("--parallelism.spmd_backend", "partial_dtensor")
    train(run, "learning_workers:lora", *language, *mode, *keeps_frozen, "--steps=8", kill_at=5)
    moved = [event["bytes"] for event in run.agent.events if event["type"] == "transfer"]
    limit = 125e3 if titan_workers.HAS_ENGINE else 1e6  # the frozen weights have 0.5 MB and 11 MB
    assert moved and max(moved) < limit
    in_fork(titan_workers.assert_same_weights, run.folder / "weights.0.0", run.folder / "weights.1.0")


def test_an_outer_step_of_one_without_momentum_is_ordinary_training(start_run, in_fork, language):
    ordinary = start_run(1)
    diloco = start_run(1)
    train(ordinary, TIED, *language, "--steps=8", *MODES["per-step"])
    train(diloco, TIED, *language, "--steps=8", *MODES["diloco"], "--outer-lr=1", "--outer-momentum=0")
    in_fork(titan_workers.assert_same_weights, diloco.folder / "weights.0.0", ordinary.folder / "weights.0.0", 1e-5)


def test_a_save_with_overlapping_fragments_resumes_with_the_new_outer_rate(start_run, in_fork, language):
    arguments = (TIED, *language, *MODES["streaming"])
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    run.start(workers.titan_with_overlapping_fragments, *arguments, "--steps=4", replica=0)
    assert run.join() == [0], run.log(0)
    saved = (run.folder / "weights.0.0").rename(run.folder / "saved")
    train(run, *arguments, "--steps=8", "--outer-lr=1e-12", "--checkpoint.load_step=4")
    assert "resumed from the checkpoint of step 4" in run.log(0)
    assert "the outer learning rate was 0.7 and is 1e-12" in run.log(0)
    assert "momentum starts at zero" not in run.log(0)
    in_fork(titan_workers.assert_same_weights, run.folder / "weights.0.0", saved, 1e-8)


@pytest.mark.parametrize("kind", ["plain", "tied", "shared-layer", "tied tower", "tied frozen"])
def test_each_trainable_parameter_is_in_one_fragment(in_fork, kind):
    in_fork(workers.each_parameter_is_in_one_fragment, kind)


def test_buffers_of_fragments_are_guarded(in_fork):
    in_fork(workers.buffers_of_fragments_are_guarded)


def test_empty_fragments_are_refused(in_fork):
    in_fork(workers.empty_fragments_are_refused)


@pytest.mark.parametrize("kind", ["plain", "tied", "tied frozen"])
def test_fragments_of_earlier_releases_are_restored(in_fork, kind):
    in_fork(workers.earlier_fragments_are_restored, kind)


@pytest.mark.parametrize(
    ("kind", "second", "code", "message"),
    [
        ("tied", "norm lm_head", 1, "`tok_embeddings.weight` of fragment 0 is also `lm_head.weight` of fragment 1"),
        ("tied frozen", "lm_head", 0, ""),
    ],
    ids=["overlap", "frozen"],
)
def test_the_fragments_of_an_own_diloco_are_checked(start_run, kind, second, code, message):
    run = start_run(1)
    run.start(workers.own_diloco, kind, "tok_embeddings layers", second, replica=0)
    assert run.join() == [code], run.log(0)
    assert message in run.log(0)
    assert ("DiLoCo's fragments" in run.log(0)) == bool(message)
