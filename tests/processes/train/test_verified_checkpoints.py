"""A checkpoint of ReplicatedOptimizer or `titan` is verified between loading it and the first update."""

import json

import pytest
import replicas
import stamp_workers as workers
import titan_workers

from slurm_ft import env
from tests.support.waiting import STARTUP, wait_until


def outcome(run, *arguments, submission="first", work=workers.train, ranks=1):
    """Runs an attempt. Returns the step of its update, or the reason for its refusal."""
    run.environment[env.SUBMISSION] = submission
    processes = run.start(work, *arguments, replica=0, ranks=ranks)
    attempt = len({process.name for process in run.processes}) if ranks == 1 else None
    events = run.agent.wait(lambda e: e["type"] in ("updated", "refused") and attempt in (None, e["attempt"]))
    if events[-1]["type"] == "refused":
        processes[0].kill()
        return events[-1]["what"]
    assert run.join(processes) == [0] * ranks, run.log(0)
    return events[-1]["step"]


@pytest.mark.parametrize(
    ("damaged", "named"), [("weight", "the weight 1.weight"), ("exp_avg", "the optimizer's 1.weight.exp_avg")]
)
def test_damaged_checkpoint_is_refused_even_in_a_resubmission(start_run, tmp_path, damaged, named):
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    assert outcome(run, tmp_path / "saved", 8, 0, damaged) == 1
    assert f"{named} did not match" in outcome(run, tmp_path / "saved", submission="second")


def test_other_data_or_frozen_weights_stop_only_automatic_restarts(start_run, tmp_path):
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    folder = tmp_path / "saved"
    assert outcome(run, folder) == 1
    assert not any(file.stat().st_mode & 0o022 for file in folder.iterdir())
    assert outcome(run, folder) == 2
    assert "warning" not in run.log(0)
    assert "the number of training examples was 8 and is 10" in outcome(run, folder, 10)
    assert "the weight 0.weight, which the checkpoint omits, has changed" in outcome(run, folder, 8, 1)
    assert outcome(run, folder, 10, 1, submission="second") == 2
    assert "with changes" in run.log(0)


def test_resharding_into_another_model_is_no_mismatch(start_run, tmp_path):
    for kind, ranks in (("ddp", 2), ("fsdp", 1)):
        run = start_run(1)
        assert outcome(run, tmp_path / "saved", kind, work=workers.reshard, ranks=ranks) == 1
        assert "unverified" not in run.log(0)


@pytest.mark.parametrize(
    ("ranks", "parallelism"),
    [
        pytest.param(1, (), id="one-rank"),
        pytest.param(2, ("--parallelism.tensor_parallel_degree", "2"), id="tp", marks=pytest.mark.long),
        pytest.param(2, ("--parallelism.pipeline_parallel_degree", "2"), id="pp", marks=pytest.mark.long),
    ],
)
def test_titan_falls_back_to_a_checkpoint_that_verifies(start_run, in_fork, ranks, parallelism):
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    run.environment[env.SUBMISSION] = "first"
    arguments = ("llama", "--steps", "4", "--sync-steps", "2", "--checkpoint.enable", "--checkpoint.interval", "2")

    def start(*more):
        (run.folder / "titan" / "finished.json").unlink(missing_ok=True)
        return run.start(titan_workers.titan, None, *arguments, *parallelism, *more, replica=0, ranks=ranks)

    assert run.join(start()) == [0] * ranks, run.log(0)
    weights = run.folder / "weights.0.0"
    undisturbed = weights.rename(run.folder / "undisturbed")
    newest = run.folder / "titan" / "saves" / "step-4"
    (run.folder / "saved.json").write_text(json.dumps({"saves": [{"step": 4, "path": str(newest), "t": 0}]}))
    in_fork(workers.damage_titan_save, newest / f"rank-{ranks - 1}.pt")
    assert run.join(start()) == [0] * ranks, run.log(0)
    assert "did not match the checkpoint's fingerprint; resuming from step 2 instead" in run.log(0)
    assert "unverified" not in run.log(0)
    in_fork(titan_workers.assert_same_weights, weights, undisturbed)

    processes = start("--lr", "0.125")  # step 4 was written again, and verifies

    def refusals():
        run.agent.catch_up()
        return [event for event in run.agent.events if event["type"] == "refused"]

    [refused] = wait_until(refusals, STARTUP, "a refusal", lambda: not any(rank.is_alive() for rank in processes))
    assert "step-4: the optimizer's initial_lr was" in refused["what"]
    assert run.log(0).count("resumed from the checkpoint of step") == ranks  # in the second attempt only
