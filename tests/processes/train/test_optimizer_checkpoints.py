"""A checkpoint restores what a heal restores, with any optimizer."""

import pytest

pytest.importorskip("torchft")

import optimizer_workers as workers
from replicas import trained


@pytest.mark.parametrize(
    ("wrapper", "names"), [("ddp", list(workers.OPTIMIZERS)), ("fsdp", ["adam", "factored", "research", "master"])]
)
def test_a_resumed_and_a_healed_replica_train_on_like_the_original(start_run, tmp_path, wrapper, names):
    run = start_run(1)
    trained(run, run.start(workers.resume_and_heal, tmp_path, wrapper, names, replica=0, ranks=2))
    assert "Warning" not in run.log(0).replace("FutureWarning", "").replace("DeprecationWarning", "")


def test_another_number_of_ranks_gets_the_state_or_a_refusal(start_run, tmp_path):
    first = start_run(1)
    trained(first, first.start(workers.save_all, tmp_path, replica=0, ranks=2))
    second = start_run(1)
    trained(second, second.start(workers.load_with_one_rank, tmp_path, replica=0))
    assert "extra.seen.total differs among the 2 ranks" in second.log(0)


@pytest.mark.parametrize("guard", ["groups", "variable"])
def test_a_group_that_was_added_later_trains_on(start_run, tmp_path, guard):
    run = start_run(1)
    trained(run, run.start(workers.unfreeze_later, tmp_path, guard, replica=0))


def test_moments_follow_a_model_that_is_loaded_in_another_dtype(start_run, tmp_path):
    run = start_run(1)
    trained(run, run.start(workers.other_dtype, tmp_path, replica=0))
