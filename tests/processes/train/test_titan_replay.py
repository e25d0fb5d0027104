"""torchtitan's check for silent data corruption keeps a wrong but finite gradient out of all replicas."""

import contextlib
from collections import Counter

import narrow_llama
import pytest
from titan_workers import HAS_ENGINE, assert_same_weights

from slurm_ft.core.events import Kind
from tests.processes.local.running import a_run

pytestmark = pytest.mark.skipif(not HAS_ENGINE, reason="needs torchtitan 0.4")

STEPS = 6
PER_STEP = ("--mode=per-step",)
CONSTANT = (*PER_STEP, "--constant-batch", "--batch-size=1", "--training.global_batch_size=4")


@pytest.fixture
def train(tmp_path_factory):
    """Returns a function that trains two replicas to the end, and returns the run and its output."""
    with contextlib.ExitStack() as stack:

        def to_the_end(*options, checked_steps, flips="", ranks=1):
            run = stack.enter_context(a_run(tmp_path_factory.mktemp("replay")))
            run.environment |= {"PYTHONPATH": narrow_llama.FOLDER, "CHECKED_STEPS": str(checked_steps), "FLIPS": flips}
            command = ("titan", "--config=corrupted_titan:config", f"--steps={STEPS}", *options)
            run.start("--replicas=2", "--min-replicas=2", f"--ranks-per-node={ranks}", command=command)
            code, output = run.ended()
            assert code == 0, output
            return run, output

        yield to_the_end


def passes(run, replica, attempt=1):
    """Returns the number of backward passes in each step."""
    return Counter(map(int, (run.paths.root / f"passes.{replica}.{attempt}.0").read_text().split()))


def assert_same_model(first, second):
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    for root in (first, second):
        dcp_to_torch_save(root / f"titan/final/step-{STEPS}", root / "model.pt")
    assert_same_weights(first / "model.pt", second / "model.pt")


def assert_other_model(first, second):
    with pytest.raises(AssertionError, match="not equal"):
        assert_same_model(first, second)


def findings(run):
    return [(event.replica, event.data["step"], event.data["mismatch"]) for event in run.events(Kind.NONFINITE)]


@pytest.mark.parametrize(
    ("options", "ranks", "micro_batches"),
    [(PER_STEP, 1, 1), (CONSTANT, 1, 2), (PER_STEP, 2, 1)],
    ids=["own", "constant", "fsdp"],
)
def test_a_flipped_bit_changes_no_weight_and_names_its_node(train, in_fork, options, ranks, micro_batches):
    # The last pass of a checked step is the one whose gradient stays.
    run, output = train(*options, checked_steps=3, flips=f"3:{2 * micro_batches}", ranks=ranks)
    healthy, _ = train(*options, checked_steps=0, ranks=ranks)
    in_fork(assert_same_model, run.paths.root, healthy.paths.root)

    assert findings(run) == [(1, 3, True)]
    host = run.state()["replicas"][1]["hosts"][0]
    assert f"replica 1 on {host} has a non-reproducible gradient at step 3" in output
    assert not run.events(Kind.RANK_FAILED)
    for replica in range(2):
        assert [passes(run, replica)[step] / micro_batches for step in range(1, STEPS + 1)] == [2, 2, 4, 1, 1, 1]
        assert set(passes(healthy, replica).values()) == {micro_batches}


def test_the_bit_would_change_the_model_without_the_check(train, in_fork):
    run, _ = train(*PER_STEP, checked_steps=2, flips="3:1")
    healthy, _ = train(*PER_STEP, checked_steps=0)
    assert not findings(run)
    in_fork(assert_other_model, run.paths.root, healthy.paths.root)


def test_only_a_restarted_replica_checks_its_first_steps_again(train, in_fork):
    run, _ = train(*PER_STEP, checked_steps=2, flips="3:kill")
    healthy, _ = train(*PER_STEP, checked_steps=0)
    assert passes(run, 1, attempt=2) == {3: 2, 4: 2, 5: 1, 6: 1}
    assert [passes(run, 0)[step] for step in (4, 5, 6)] == [1, 1, 1]
    in_fork(assert_same_model, run.paths.root, healthy.paths.root)


def test_a_replica_that_keeps_failing_the_check_restarts_and_no_step_is_lost(train, in_fork):
    run, _ = train(*PER_STEP, checked_steps=-1, flips="2:2 2:4 2:6")
    healthy, _ = train(*PER_STEP, checked_steps=0)
    assert findings(run) == [(1, 2, True)] * 3
    assert "SDC replay mismatch" in run.log(1, 1)
    assert [event.replica for event in run.events(Kind.RANK_FAILED)] == [1]
    in_fork(assert_same_model, run.paths.root, healthy.paths.root)


def test_with_diloco_a_mismatch_costs_its_batch(train, in_fork):
    first, _ = train("--sync-steps=3", checked_steps=2, flips="2:1")
    second, _ = train("--sync-steps=3", checked_steps=2, flips="2:2")
    assert findings(first) == findings(second) == [(1, 2, True)]
    assert not first.events(Kind.RANK_FAILED)
    assert passes(first, 1) == {1: 2, 2: 2, 3: 2, 4: 1, 5: 1, 6: 1}
    in_fork(assert_same_model, first.paths.root, second.paths.root)  # so neither gradient was applied
