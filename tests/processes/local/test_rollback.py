"""A training that one batch has ruined goes back, and ends with the weights of plain PyTorch on the remaining data."""

import json

import pytest

pytest.importorskip("torchft")

import torch

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_PERMANENT
from slurm_ft.train import last_save
from tests.gpus.cuda.readme_job import ASSETS
from tests.processes.local.programs import poisoned_loop
from tests.processes.local.running import PYTHON
from tests.processes.train import narrow_llama, titan_records

pytestmark = pytest.mark.compares

TITAN_STEPS = 60


def start(run, *options, arguments=()):
    return run.start("--save-every=10", *options, command=(PYTHON, poisoned_loop.__file__, *arguments))


def assert_result(run, skipped):
    code, log = run.ended()
    assert code == 0, log
    poisoned_loop.assert_final_model(run.paths.root, skipped)
    assert len(run.events(Kind.ROLLED_BACK)) == 1


def test_the_run_rolls_back_by_itself_while_a_replica_is_down(run):
    start(run, "--replicas=2", "--max-rollbacks=1", arguments=["--pauses"])
    run.wait_until(lambda: len(list(run.folder.glob("paused-*"))) == 2)
    (run.folder / "down-1").touch()
    run.inject(1, "kill")
    (run.folder / "go").touch()
    rolled_back = run.until(Kind.ROLLED_BACK)
    run.until(Kind.CHECKPOINT_ENDED, where=lambda event: event.t > rolled_back.t)
    (run.folder / "down-1").unlink()

    assert_result(run, range(44, 65))
    assert "skipped data: that of steps 44 to 64" in run.call("report", str(run.paths.root)).stdout


@pytest.mark.parametrize("loader", [(), ("--stream",)], ids=["global_batch", "stream"])
def test_by_default_the_way_back_is_kept_for_a_rollback_on_request(run, loader):
    start(run, "--keep-saves=1", arguments=loader)
    assert run.until(Kind.LOSS_ROSE).data["first"] == 44
    checkpoints = run.paths.root / "checkpoints"
    run.until(Kind.CHECKPOINT_ENDED, where=lambda event: event.data["step"] >= 80)
    run.wait_until(lambda: len(list(checkpoints.glob("step*"))) == 2, "the newest checkpoint, and the way back")
    assert not run.events(Kind.ROLLBACK_STARTED)

    result = run.call("rollback", str(run.paths.root), "--skip=2")
    assert result.returncode == 0, result.stderr
    assert_result(run, range(44, 46))
    assert list(checkpoints.glob("abandoned-1/step*/.metadata"))


def test_a_finished_run_goes_back_at_its_next_start_and_only_once(run):
    run.finish()
    assert start(run).ended()[0] == 0
    result = run.call("rollback", str(run.paths.root), "--skip=45-45")
    assert "next start" in result.stderr

    start(run, arguments=["--pauses"])
    run.wait_until((run.folder / "paused-0").exists)
    run.call("stop", str(run.paths.root), "--no-wait")
    (run.folder / "go").touch()
    assert run.ended()[0] == 143
    start(run, arguments=["--pauses"])
    assert_result(run, [45])
    assert (run.paths.root / "checkpoints" / "abandoned-1" / "final").is_dir()


def test_the_run_saves_and_fails_when_its_rollbacks_are_used_up(run):
    start(run, "--max-rollbacks=1", arguments=["--poisoned", "25", "70"])
    run.until(Kind.STOP_REQUESTED)
    run.finish()  # it cannot save while it waits within a step
    code, log = run.ended()
    (run.folder / "finish").unlink()
    assert code == EXIT_PERMANENT
    assert "--max-rollbacks=1 is used up" in log
    assert last_save(run.paths.root).step >= 89

    assert start(run, "--max-rollbacks=2", arguments=["--poisoned", "25", "70"]).ended()[0] == 0
    poisoned_loop.assert_final_model(run.paths.root, [*range(24, 45), *range(69, 90)], poisoned=(25, 70))


@pytest.mark.parametrize(("replicas", "loader"), [(2, ()), (1, ("--stream",))], ids=["global_batch", "stream"])
def test_a_model_without_a_finite_gradient_is_rolled_back(run, replicas, loader):
    start(run, f"--replicas={replicas}", "--max-rollbacks=1", arguments=["--overflows", *loader])
    rollback = run.until(Kind.ROLLED_BACK).data
    assert (rollback["step"], rollback["first"]) == (40, 44)
    assert_result(run, range(44, 44 + rollback["skip"]))


def test_a_rollback_gets_past_batches_that_give_no_finite_gradient(run):
    poisoned = range(42, 49)
    code, log = start(run, "--max-rollbacks=1", arguments=["--nan", "--poisoned", *map(str, poisoned)]).ended()
    assert code == 0, log
    poisoned_loop.assert_final_model(run.paths.root, range(41, 49), poisoned)


def test_a_model_without_a_finite_gradient_ends_the_run_and_keeps_the_way_back(run):
    command = (PYTHON, poisoned_loop.__file__, "--overflows")
    code, log = run.start("--replicas=2", "--save-every=2", "--keep-saves=1", command=command).ended()
    assert code == EXIT_PERMANENT
    assert "no longer finite after step 44; go back with `slurm-ft rollback" in log

    assert run.call("rollback", str(run.paths.root), "--skip=2").returncode == 0
    run.start("--replicas=2", command=command)
    assert_result(run, range(44, 46))


def run_titan(run, monkeypatch, *options):
    """Returns the step to which it has gone back."""
    pytest.importorskip("torchtitan")
    monkeypatch.syspath_prepend(narrow_llama.FOLDER)
    run.environment["PYTHONPATH"] = narrow_llama.FOLDER
    config = ("--config=recorded_titan:poisoned_llama3_8b", "--seq-len=32", f"--steps={TITAN_STEPS}")
    data = (f"--tokenizer-path={ASSETS}", f"--dataset-path={ASSETS}")
    command = ("titan", *config, *data, "--metrics.log_freq=1", *options)
    code, log = run.start("--replicas=2", "--save-every=10", "--max-rollbacks=1", command=command).ended()
    assert code == 0, log
    [rollback] = json.loads(run.call("report", str(run.paths.root), "--json").stdout)["rollbacks"]
    assert rollback["skipped_steps"] == [27, 47]
    assert 0 < rollback["to_step"] < 27
    return rollback["to_step"]


def abandon_records(run, kind, is_kept):
    """Deletes what follows the last kept record of this kind in each replica's first attempt, and returns it."""
    abandoned = []
    for folder in (run.paths.root / "records").glob("*.1/0"):
        files = sorted(folder.glob("*.pt"))
        records = list(map(torch.load, files))
        last = max(index for index, record in enumerate(records) if record["kind"] == kind and is_kept(record))
        abandoned += records[last + 1 :]
        for file in files[last + 1 :]:
            file.unlink()
    return abandoned


def sequences_of_step(records, step):
    reads = [record for record in records if record["kind"] == "read" and record["try_id"][2] == step - 1]
    return {tuple(row) for read in reads for tokens, *_ in read["batches"] for row in tokens.tolist()}


def test_titan_rolls_back_in_per_step_mode(run, monkeypatch):
    step = run_titan(run, monkeypatch, "--mode=per-step", "--constant-batch")
    import per_step_judge

    abandoned = abandon_records(run, "update", lambda record: record["step"] <= step)
    judge = per_step_judge.replay(run.paths.root, TITAN_STEPS, skipped=range(27, 48))
    assert len(judge.weights) == TITAN_STEPS + 1
    kept = titan_records.read_run(run.paths.root)
    assert sequences_of_step(kept, 46) == sequences_of_step(abandoned, 46) != set(), "each step keeps its data"


def test_titan_rolls_back_with_diloco(run, monkeypatch):
    step = run_titan(run, monkeypatch, "--sync-steps=10")
    import diloco_judge

    abandon_records(run, "commit", lambda record: record["syncs"] <= step // 10)
    assert diloco_judge.judge(run.paths.root, TITAN_STEPS, 10).skipped == set(range(27, 48))
