"""`optimizer.steps`, ordinary training without a Lighthouse, and code that a conversion leaves in place."""

import subprocess
import sys

import pytest

pytest.importorskip("torchft")

import loop_workers as workers
from replicas import trained

from slurm_ft.errors import UsageError
from slurm_ft.train.replicas.optimizer import plain_step


@pytest.fixture
def train(start_run):
    def job(work, *arguments, replicas=1, ranks=1):
        run = start_run(replicas, min_replicas=replicas)
        started = [run.start(work, *arguments, replica=replica, ranks=ranks) for replica in range(replicas)]
        trained(run, [rank for processes in started for rank in processes])
        return run

    return job


def packets(run, kind):
    return [event for event in run.agent.events if event["type"] == kind]


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
@pytest.mark.parametrize("replicas", [1, 2], ids=["plain", "replicas"])
def test_a_leftover_no_sync_drops_no_gradient_and_metrics_cover_all_replicas(train, kind, replicas):
    train(workers.leftover_no_sync, kind, replicas > 1, replicas=replicas, ranks=2)


def test_a_pass_without_gradients_in_one_rank_starts_no_collective(train):
    train(workers.probe_in_one_rank, ranks=2)


def test_a_shared_run_accepts_a_global_batch_loader(train):
    run = train(workers.in_shared_run, workers.STEPS, replicas=3)
    assert not packets(run, "mistake")
    assert not packets(run, "warning")


def test_a_shared_run_refuses_own_batches_before_its_first_commit(start_run):
    run = start_run(1, min_replicas=1)
    run.start(workers.in_shared_run, 0, replica=0)
    (refusal,) = run.agent.wait(lambda event: event["type"] == "refused")
    assert "GlobalBatchLoader" in refusal["what"]
    assert "--varying-batch" in refusal["what"]
    assert not packets(run, "commit")


def test_a_shared_run_that_turns_to_own_batches_is_ended_with_a_checkpoint(train):
    run = train(workers.in_shared_run, 2)
    assert len(packets(run, "mistake")) == 1


def test_a_larger_share_of_the_global_batch_makes_no_straggler(train):
    train(workers.uneven_shares, replicas=2)


def test_ranks_that_the_script_has_spawned_get_different_data(train):
    train(workers.spawned_ranks, ranks=2)


def test_no_sync_of_fsdp1_is_refused_in_the_first_step(train):
    train(workers.fsdp1_no_sync, ranks=2)


def test_seeded_batches_depend_neither_on_replicas_nor_on_resumes(train, tmp_path, in_fork):
    whole = tmp_path / "whole"
    parts = tmp_path / "parts"
    train(workers.seeded, whole, False, 6, ranks=2)
    train(workers.seeded, parts, False, 2, ranks=2)
    resumed = train(workers.seeded, parts, True, 4, replicas=2)
    train(workers.seeded, parts, False, 6, ranks=2)
    drawn = [[(folder / f"drawn-{rank}-of-2").read_text() for rank in range(2)] for folder in (whole, parts)]
    assert drawn[0] == drawn[1]
    assert len(set("".join(drawn[0]).splitlines())) == 12
    assert not packets(resumed, "warning")
    in_fork(workers.judge_seeded, parts)


def test_tensor_parallel_ranks_get_the_same_seed(train):
    train(workers.seeds_by_mesh, ranks=4)


def test_a_seeded_loop_moves_past_a_non_finite_batch(train):
    train(workers.bad_batch)


def test_a_checkpoint_has_the_whole_iteration_and_the_loop_resumes_from_it(train, tmp_path):
    run = train(workers.saves_between_iterations, tmp_path / "checkpoints")
    assert [(event["every"], event["keep"]) for event in packets(run, "can_save")][-1] == ("30m", 2)


@pytest.mark.parametrize("how", ["before", "within", "polling"])
def test_the_scripts_own_saves_win_and_are_not_deleted(train, tmp_path, how):
    run = train(workers.own_saves, tmp_path / "checkpoints", how)
    assert packets(run, "can_save")[-1]["keep"] == 0


def test_a_callback_in_rank_0_alone_wins_in_all_ranks(train, tmp_path):
    train(workers.saves_in_rank_0, tmp_path / "checkpoints", ranks=2)


def test_a_loop_that_has_stopped_early_trains_on_only_with_another_total(train, tmp_path):
    assert "has already ended at step 2" in train(workers.early_stop, tmp_path / "checkpoints").log(0)


def test_a_total_from_an_outdated_batch_size_is_refused(train, tmp_path):
    train(workers.default_batch_size_after_resume, tmp_path / "checkpoints")


def test_mistakes_in_the_loop_have_a_remedy(train, tmp_path):
    train(workers.misuse, tmp_path)


@pytest.mark.parametrize(
    ("data", "warnings"),
    [("own", 1), ("declared", 0), ("stream", 0), ("seeded", 0), ("seeded loader", 1), ("seeded in vain", 1)],
)
def test_a_resume_without_a_data_position_warns_once(train, tmp_path, data, warnings):
    first, second = (train(workers.resumed, tmp_path / "checkpoint", data) for _ in range(2))
    assert [run.log(0).count("without a data position") for run in (first, second)] == [0, warnings]
    assert [(event["exact"], event["retries"]) for event in packets(first, "data_mode")] == [(False, data == "stream")]


@pytest.mark.parametrize("environ", [{"NUM_REPLICA_GROUPS": "2"}, {"REPLICA_GROUP_ID": "1"}])
def test_one_of_several_replicas_never_trains_alone(environ):
    with pytest.raises(UsageError, match="one of several replicas"):
        plain_step.require_only_replica(environ)


def test_a_rank_whose_environment_was_cleared_never_trains_alone(monkeypatch):
    plain_step.require_only_replica({})
    command = [sys.executable, "-c", "import sys; print(flush=True); sys.stdin.read()", plain_step.AGENT_MODULE]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as agent:
        agent.stdout.readline()  # only then does /proc show its command line
        monkeypatch.setattr(plain_step.os, "getppid", lambda: agent.pid)
        plain_step.require_only_replica({"NUM_REPLICA_GROUPS": "1"})
        with pytest.raises(UsageError, match="--cleanenv"):
            plain_step.require_only_replica({})
