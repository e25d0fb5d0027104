"""Schedulers and the entries of `extra` through two resumes. One process runs all jobs of a training in turn."""

import pytest

pytest.importorskip("torchft")

import resume_workers as workers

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
