"""The model of a run that several jobs share does not depend on the queue."""

import pytest

from slurm_ft import env
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.submit.shared_batch import with_constant_batch
from slurm_ft.train import notices
from slurm_ft.train.runtime.shared_runs import warn_of_idle_jobs


def spec_of(command, environment=None, **policy):
    replica = ReplicaSpec(tuple(command.split()), environment=environment or {})
    return RunSpec("r", replica, 16, policy=Policy(**{"jobs": 8} | policy))


@pytest.mark.parametrize(
    "command",
    [
        "titan --mode per-step",
        "titan --mode=per-step --constant-batch --dataset-path /only/on/compute/nodes",
        "titan --config own:config",
        "titan --mode misspelled",
        "./wrapper.sh --mode diloco",
        "python train.py",
    ],
)
def test_the_ranks_are_told_to_keep_the_batch_constant(command):
    spec = with_constant_batch(spec_of(command, {"OWN": "1"}))
    assert spec.replica.environment == {"OWN": "1", env.JOBS: "8", env.CONSTANT_BATCH: "1"}
    assert with_constant_batch(spec) == spec


@pytest.mark.parametrize(
    "command",
    ["titan", "titan --config llama3_8b --mode diloco", "python3 -m slurm_ft.train.titan --mode=local-sgd"],
)
def test_titan_with_local_steps_needs_a_varying_batch(command):
    with pytest.raises(UsageError) as refusal:
        with_constant_batch(spec_of(command))
    assert "--mode per-step" in refusal.value.hint
    assert "--varying-batch" in refusal.value.hint
    assert with_constant_batch(spec_of(command, varying_batch=True)).replica.environment == {env.JOBS: "8"}


def test_a_run_of_one_job_keeps_nothing_of_a_shared_one():
    shared = with_constant_batch(spec_of("python train.py"))
    assert with_constant_batch(spec_of("titan", shared.replica.environment, jobs=1)) == spec_of("titan", jobs=1)


@pytest.mark.parametrize(
    ("jobs", "micro_batches", "words"),
    [
        (16, 16, "15 replicas train no faster than 8"),
        (8, 16, "14 replicas train no faster than 8, because they divide only 16 micro-batches in each step. With 64"),
        (8, 1, "16 replicas train no faster than 2"),
        (8, 64, None),
        (2, 16, None),
        (1, 1, None),
    ],
)
def test_jobs_that_add_no_speed_get_a_warning(monkeypatch, jobs, micro_batches, words):
    monkeypatch.setattr(notices, "_warnings", {})
    monkeypatch.setenv(env.JOBS, str(jobs))
    monkeypatch.setenv(env.NUM_REPLICA_GROUPS, "16")
    warn_of_idle_jobs(micro_batches, "remedy")
    if words is None:
        assert not notices._warnings
    else:
        assert words in notices._warnings["idle_jobs"]
