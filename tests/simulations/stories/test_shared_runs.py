"""The tasks of a job array share a run. judge.py and array_judge.py in tests/simulations/virtual/replicas check it."""

import errno
import signal
from dataclasses import replace

import pytest

pytest.importorskip("torchft")

from slurm_ft import env
from slurm_ft.core.events import Kind
from slurm_ft.core.transitions import EXIT_SIGTERM
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.run_folder import lease, linked_files
from slurm_ft.util.files import read_json, write_json
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.kernel import UNIX_TIME
from tests.simulations.virtual.replicas.arrays import ENDING
from tests.simulations.virtual.replicas.jobs import Moment, Visit
from tests.simulations.virtual.replicas.search import Plan, comparing_weights, plan_of, play
from tests.simulations.virtual.replicas.training import Script, replicating

SECOND = Visit(arrives=Moment("resumes"))
"""It arrives once the first job has the head."""
WAITING = Visit(arrives=Moment("never"))
"""It starts only if no other job runs."""
BOTH_TRAIN = "begins step 10"


def shared_script(*visits, replicas_per_job=1, steps=14, **script):
    replicas = len(visits) * replicas_per_job
    script = Script(replicas, vacant=replicas, steps=steps, step_seconds=1.0, visits=visits, **script)
    return replace(script, is_shared=True, default_timeouts=True)


def run(*visits, strikes=(), code=0, **script):
    """Returns a training of steps that take a second, in which all the strikes have happened."""
    training = play(1, Plan(shared_script(*visits, **script), list(strikes)))
    assert {strike.kind for strike in strikes} <= set(training.faults.injected)
    assert training.code == code
    return training


def states(training):
    """Returns how each start of a job has ended."""
    return [job.state for job in training.queue.started]


def saved_steps(cluster):
    checkpoints = cluster.all_events(Kind.CHECKPOINT_ENDED, complete=True)
    return [event.data["step"] for event in checkpoints if not event.data.get("final")]


def test_jobs_that_start_together_elect_one_head_and_end_as_one():
    training = run(Visit(), Visit(), WAITING, steps=5)
    slurm = training.cluster.slurm
    (winner,) = [job for job in training.queue.started if job.script.code == 0]
    assert len(training.cluster.heads()) == 1
    assert sorted(states(training)) == ["CANCELLED", "COMPLETED"]
    assert slurm.tasks[-1].was_dequeued
    assert slurm.dependency == f"afterok:{winner.task}"


@pytest.mark.parametrize("ending", ["leave", "grace", "cancel"])
def test_the_head_moves_before_its_job_ends_and_fails_no_vote(ending):
    first = Visit(ending=ending, ends=Moment(BOTH_TRAIN), then=WAITING)
    cluster = run(first, SECOND, steps=18, loop="titan", peers_write=True).cluster
    assert cluster.heads() == ["node0", "node1"]
    assert cluster.events(Kind.HEAD_STARTED)[-1].data["silence"] == 0
    assert cluster.attempts() == [1, 1]


def test_jobs_that_reach_their_limits_together_write_one_checkpoint_and_resume_from_it():
    training = run(Visit(), Visit(), time_limit=44, steps=22)
    assert states(training)[:2] == ["REQUEUED", "REQUEUED"]
    assert len(training.cluster.sessions) == 2
    assert len(saved_steps(training.cluster)) == 1
    assert not training.judge.exempted


def test_a_job_that_arrives_during_the_stop_begins_the_next_session():
    last = Visit(ending="leave", ends=Moment("begins step 4"))
    training = run(last, Visit(arrives=Moment("writes a checkpoint")), write_seconds=8.0, steps=8)
    assert states(training) == ["FAILED", "COMPLETED"]
    assert len(training.cluster.sessions) == 2


def test_a_job_that_waits_for_a_long_stop_is_requeued_before_its_time_limit():
    with replicating(1, shared_script(Visit(), WAITING, write_seconds=50.0, save_within=120.0)) as training:
        cluster = training.cluster
        cluster.join(["node0"], id="8", task="7_0")
        cluster.trains(0)
        cluster.paths.stop.touch()
        late = cluster.join(["node1"], id="7", task="7_1", time_limit=40, may_requeue=True)
        cluster.until(lambda: late.state != "RUNNING")
        assert late.state == "REQUEUED"


def test_a_session_that_resumes_after_the_last_step_finishes_the_run():
    last = Visit(ending="warning", ends=Moment("writes the final model"))
    training = run(last, WAITING, write_seconds=3.0, steps=3)
    assert len(training.cluster.sessions) == 2
    assert not training.cluster.events(Kind.QUORUM)


def test_a_replica_0_that_was_absent_at_the_end_exports_without_a_wait_in_the_queue():
    training = run(Visit(ending="leave", ends=Moment(BOTH_TRAIN)), SECOND, steps=20, uses_steps=True)
    assert training.exported.step == 20
    assert len(training.queue.started) == 2


def test_a_result_that_only_an_absent_replica_0_writes_comes_from_the_next_session():
    training = run(Visit(ending="leave", ends=Moment(BOTH_TRAIN)), SECOND, loop="torchft", save_every=6)
    assert [event.data["code"] for event in training.cluster.all_events(Kind.RUN_ENDED)] == [EXIT_TRY_AGAIN, 0]


@pytest.mark.parametrize("kind", ["kill node", "kill job"])
def test_another_job_takes_a_lost_head_and_trains_on(kind):
    cluster = run(Visit(), SECOND, strikes=[Strike(kind, BOTH_TRAIN, host="head")]).cluster
    assert cluster.heads() == ["node0", "node1"]
    assert len(cluster.sessions) == 1
    assert len(cluster.events(Kind.RANKS_STARTED, 1)) == 1


def test_the_other_jobs_replace_a_head_that_is_cut_off():
    cut = Strike("cut", BOTH_TRAIN, host="head", seconds=30.0)
    cluster = run(Visit(), SECOND, SECOND, strikes=[cut], steps=30).cluster
    assert cluster.heads()[1:] in (["node1"], ["node2"])
    assert cluster.attempts()[1:] == [1, 1]


@pytest.mark.parametrize("has_no_kill", [True, False])
def test_the_only_job_saves_and_is_requeued_after_the_node_of_its_script_is_lost(has_no_kill):
    loss = Strike("kill node", "begins step 5", host="head")
    only = Visit(nodes=2, survives_nodes=has_no_kill)
    training = run(only, WAITING._replace(nodes=2), strikes=[loss], replicas_per_job=2, steps=12)
    assert states(training)[0] == "REQUEUED"
    assert training.cluster.heads()[1] == "node1"
    assert saved_steps(training.cluster)[0] >= 4
    assert training.cluster.all_events(Kind.HEAD_STARTED)[1].t - training.judge.faults[0].at < 27


def test_a_stop_before_the_first_quorum_does_not_wait_for_a_replica_that_can_get_none():
    loss = Strike("kill node", "resumes", host="head")
    only = Visit(nodes=2, survives_nodes=True)
    training = run(only, WAITING._replace(nodes=2), strikes=[loss], replicas_per_job=2, min_replicas=2, steps=3)
    assert training.queue.started[0].ended_at < 60


def test_the_guard_soon_takes_a_head_that_was_offered_to_its_dead_script():
    first = Visit(nodes=2, ending="cancel", ends=Moment("begins step 12"))
    loss = Strike("kill node", BOTH_TRAIN, host="node2")
    second = SECOND._replace(nodes=2, survives_nodes=True)
    cluster = run(first, second, strikes=[loss], replicas_per_job=2, steps=30).cluster
    assert cluster.heads()[:2] == ["node0", "node3"]
    assert cluster.all_events(Kind.HEAD_STARTED)[1].t - cluster.all_events(Kind.JOB_LEFT)[0].t < 13


def test_a_head_that_moves_lets_its_lighthouse_finish_its_answers():
    cluster = run(Visit(ending="leave", ends=Moment(BOTH_TRAIN)), SECOND).cluster
    lighthouses = [each for each in cluster.kernel.processes.values() if each.role == "lighthouse"]
    assert {each.code for each in lighthouses if each.host == "node0"} == {-signal.SIGINT}


def test_the_guard_does_not_replace_a_head_that_only_cannot_renew_its_lease():
    with replicating(1, shared_script(Visit(2), WAITING, replicas_per_job=2, steps=100)) as training:
        cluster = training.cluster
        job = cluster.join(["node0", "node1"], id="8", task="7_0", may_requeue=True)
        cluster.trains(1)
        for number in (signal.SIGSTOP, signal.SIGCONT):
            job.script.signal(number)
            cluster.signal(number, "controller")
            cluster.wait(30.0 if number == signal.SIGSTOP else 5.0)
        assert cluster.heads() == ["node0"]
        assert not cluster.events(Kind.JOB_LEAVING)


def test_a_script_that_has_left_its_training_before_a_stop_finishes_the_run():
    last = Visit(ending="warning", ends=Moment("writes the final model", 1.0))
    training = run(last, WAITING, loop="torchft", write_seconds=5.0, steps=3)
    assert training.cluster.all_events(Kind.STOP_REQUESTED)
    assert len(training.cluster.sessions) == 1


def test_the_job_after_a_killed_one_begins_a_session_and_waits_for_no_state():
    only = Visit(ending="kill job", ends=Moment("begins step 5"))
    cluster = run(only, Visit(arrives=Moment(ENDING)), save_every=3, steps=6).cluster
    assert len(cluster.sessions) == 2
    assert not cluster.events(Kind.ADOPTED)


def test_the_last_copy_on_a_dead_node_is_awaited_only_until_slurm_ends_its_job():
    strikes = [Strike("kill rank", BOTH_TRAIN, host="node0"), Strike("kill node", "resumes", host="node1")]
    training = run(Visit(), SECOND._replace(then=WAITING), strikes=strikes, save_every=4, steps=12)
    finished = training.cluster.events(Kind.RUN_ENDED)[0].t - UNIX_TIME
    assert finished < training.queue.started[1].ended_at + 60


def test_another_job_exits_with_0_if_that_of_the_head_is_cancelled_at_the_end():
    first = Visit(ending="cancel", ends=Moment("has written the final model"))
    assert states(run(first, SECOND)) == ["CANCELLED", "COMPLETED"]


def test_a_signaled_replica_that_has_exited_during_a_failover_does_not_delay_the_end():
    """The new controller learns of its exit and of a peer's finish together."""
    seed = 2003634
    cluster = play(seed, comparing_weights(plan_of(seed))).cluster
    (exited,) = cluster.all_events(Kind.RANK_DONE, 5, attempt=1)
    assert cluster.all_events(Kind.STEP_ENDING, 5)[0].t < exited.t + 1


def test_a_stop_ends_all_jobs():
    training = run(Visit(), Visit(), WAITING, strikes=[Strike("stop", "begins step 3")], code=EXIT_SIGTERM)
    assert len(saved_steps(training.cluster)) == 1
    assert len(training.queue.started) == 2


def start(training, index, host, **options):
    """Starts a task of an array of two."""
    return training.cluster.join([host], id=str(8 - index), task=f"7_{index}", may_requeue=True, **options)


def wait_for_end(training, job):
    training.cluster.until(lambda: job.state != "RUNNING" and not training.cluster.slurm.processes_of(job), within=400)
    return job.state


def test_sigterm_as_the_warning_of_the_time_limit_saves_and_requeues():
    with replicating(1, shared_script(Visit(), WAITING, steps=100)) as training:
        job = start(training, 0, "node0", time_limit=100, environ={env.SIGNAL: "B:TERM@40"})
        training.cluster.trains(0)
        job.script.signal(signal.SIGTERM)
        assert wait_for_end(training, job) == "REQUEUED"
        assert saved_steps(training.cluster)


def test_the_time_limit_hastens_a_leave_that_has_begun():
    with replicating(1, shared_script(Visit(), WAITING, steps=100, restart_seconds=300.0)) as training:
        cluster = training.cluster
        job = start(training, 0, "node0", time_limit=70)
        cluster.trains(0)
        start(training, 1, "node1")
        cluster.trains(1)
        cluster.signal(signal.SIGKILL, "rank", host="node1")
        cluster.paths.leave_request(cluster.events(Kind.JOB_JOINED)[0].data["job"]).touch()
        assert wait_for_end(training, job) != "TIMEOUT"
        assert saved_steps(cluster)[-1] == max(state.step for state in training.judge.committed_at)


def test_the_deadline_of_an_earlier_single_job_does_not_cut_a_save_short():
    with replicating(1, shared_script(Visit(), WAITING, steps=100, write_seconds=80.0)) as training:
        cluster = training.cluster
        linked_files.write(cluster.paths.save_deadline, str(UNIX_TIME - 3600))
        start(training, 0, "node0")
        cluster.trains(0)
        cluster.paths.stop.touch()
        (ended,) = cluster.until(lambda: cluster.events(Kind.SAVE_ENDED), within=300)
        assert ended.data["complete"]


def test_the_job_that_has_exited_with_0_does_so_again_after_a_requeue():
    with replicating(1, shared_script(Visit(), WAITING, steps=3)) as training:
        for restarts in (0, 1):
            job = start(training, 0, "node0", restarts=restarts)
            assert wait_for_end(training, job) == "COMPLETED"


def test_a_job_that_cannot_claim_the_lease_says_so_and_ends(monkeypatch):
    def take(folder, claim):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(lease, "take", take)
    with replicating(1, shared_script(Visit(), WAITING)) as training:
        assert wait_for_end(training, start(training, 0, "node0")) == "FAILED"
        assert any("cannot be written: Disk quota exceeded" in line for line in training.cluster.story())


def test_a_job_of_another_version_is_requeued():
    with replicating(1, shared_script(Visit(), WAITING, steps=100)) as training:
        cluster = training.cluster
        start(training, 0, "node0")
        cluster.trains(0)
        write_json(cluster.paths.session, {**read_json(cluster.paths.session), "version": "0.1"})
        assert wait_for_end(training, start(training, 1, "node1")) == "REQUEUED"


def test_crashes_in_the_only_job_do_not_end_a_run_that_has_trained():
    with replicating(1, shared_script(Visit(), WAITING, steps=100, save_every=2)) as training:
        cluster = training.cluster
        first = start(training, 0, "node0", time_limit=30)
        assert wait_for_end(training, first) == "REQUEUED"
        second = start(training, 1, "node1")
        while second.state == "RUNNING":
            cluster.wait(0.2)
            for rank in cluster.ranks():
                rank.signal(signal.SIGSEGV)
        assert second.state == "REQUEUED"
        assert first.is_queued


def test_preemptions_before_the_first_commit_do_not_use_a_job_up():
    with replicating(1, shared_script(Visit(), WAITING)) as training:
        cluster = training.cluster
        for restarts in range(3):
            job = start(training, 0, "node0", restarts=restarts)
            cluster.until(cluster.ranks)
            cluster.signal(signal.SIGSTOP, "rank", host="node0")  # as during long imports
            cluster.slurm.preempt(cluster.now + 120.0, job)
            assert wait_for_end(training, job) == "REQUEUED"
