"""What continues after a restart: schedulers, the entries of `extra`, and the data."""

import pytest

pytest.importorskip("torchft")

import resume_workers as workers
from replicas import trained

SCHEDULERS_BY_PLACE = {
    "in extra": [*workers.OF_TORCH],
    "after the resume": [*workers.OF_TORCH, *workers.UNPICKLABLE],
    "inside extra": ["MultiStepLR", "ChainedScheduler"],
    "before the wrapper": ["LambdaLR", "SequentialLR"],
    "in the loop": ["LinearLR"],
    "advanced by the script": ["LambdaLR", "OneCycleLR"],
}


@pytest.mark.parametrize("place", SCHEDULERS_BY_PLACE)
def test_every_scheduler_gives_the_weights_of_plain_pytorch(in_fork, tmp_path, place):
    in_fork(workers.schedulers_through_two_resumes, tmp_path, place, SCHEDULERS_BY_PLACE[place])


def test_a_job_without_steps_passes_the_schedule_on(in_fork, tmp_path):
    in_fork(workers.resume_at_the_last_step, tmp_path)


def test_the_optimizers_state_dict_has_its_scheduler(in_fork):
    in_fork(workers.own_format_and_own_loop)


def test_checkpoints_of_earlier_releases_resume_and_are_saved_again(in_fork, tmp_path):
    in_fork(workers.earlier_format, tmp_path)


def test_integer_keys_and_growing_containers_come_back_whole(in_fork, tmp_path):
    in_fork(workers.changing_structures, tmp_path)


def test_shards_and_keys_that_a_rank_has_added_come_back(start_run, tmp_path):
    run = start_run(1)
    assert run.join(run.start(workers.late_shards, tmp_path, replica=0, ranks=2)) == [0, 0], run.log(0)


@pytest.mark.parametrize(("source", "seed"), [("own generator", 0), ("loader and dropout", 0), ("torch", None)])
def test_a_loop_whose_batches_would_repeat_is_refused_after_its_first_step(start_run, source, seed):
    run = start_run(1)
    run.start(workers.draw_batches, source, seed, replica=0, ranks=2)
    run.agent.wait(lambda event: event["type"] in ("refused", "trained"))
    assert "no data position" in run.log(0) and "restores_data=True" in run.log(0)
    assert ("does not draw" in run.log(0)) == (seed is not None)


@pytest.mark.parametrize(("source", "seed"), [("numpy", 0), ("sampler", None), ("position in extra", 0)])
def test_a_loop_whose_batches_continue_is_accepted(start_run, source, seed):
    run = start_run(1)
    trained(run, run.start(workers.draw_batches, source, seed, replica=0, ranks=2))


def test_a_rejected_heal_names_only_the_entry_that_differs(start_run):
    run = start_run(2, min_replicas=2)
    trained(run, [run.start(workers.remember_own_loss, replica=replica)[0] for replica in range(2)])
    errors = [event["error"] for event in run.agent.events if event["type"] == "torchft_error"]
    assert len(errors) == 2 and all("from its peers in extra['own_loss'], and is" in error for error in errors), errors
    warnings = [event["text"] for event in run.agent.events if event["type"] == "warning"]  # `explain` shows these
    assert any("in extra['own_loss']," in text for text in warnings), warnings
