"""Jobs join a run and leave it. judge.py and job_judge.py in tests/simulations/virtual/replicas check every run."""

import signal
from itertools import pairwise

import pytest

pytest.importorskip("torchft")

from slurm_ft.core.events import Kind
from slurm_ft.core.job_decisions import IDLE_LIMIT
from slurm_ft.core.run_end import FIRST_UNFINISHED
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.run_folder import lease
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.invariants import MAX_IDLE
from tests.simulations.virtual.kernel import UNIX_TIME
from tests.simulations.virtual.replicas.jobs import Moment, Visit
from tests.simulations.virtual.replicas.search import Plan, play
from tests.simulations.virtual.replicas.training import Script, replicating

HAS_HEALED = Moment("is being healed", 4.0)
HAS_MISSED_START = Moment("begins step 1")
"""An earlier job might take part in the first quorum, and would then need no heal."""


def run(*visits, strikes=(), code=0, replicas=2, vacant=1, steps=20, step_seconds=1.0, **script):
    """Returns a training in which all the strikes and endings have happened."""
    visits = [visit._replace(arrives=HAS_MISSED_START) if visit.arrives == Moment() else visit for visit in visits]
    script = Script(replicas=replicas, vacant=vacant, steps=steps, step_seconds=step_seconds, visits=visits, **script)
    training = play(1, Plan(script, list(strikes)))
    assert {strike.kind for strike in strikes} <= set(training.faults.injected)
    assert list(training.queue.endings.values()) == [visit.ending for visit in visits if visit.ending]
    assert training.code == code
    return training


def causes(cluster):
    """Returns why each job has left."""
    return list({event.data["job"]: event.data["cause"] for event in cluster.events(Kind.JOB_LEAVING)[::-1]}.values())


def has_committed(cluster, replica, attempt):
    return bool(cluster.events(Kind.COMMIT, replica, attempt=attempt, committed=True))


@pytest.mark.parametrize(
    ("ending", "cause", "nodes"), [("leave", "requested", 2), ("grace", "preempted", 1), ("cancel", "requested", 1)]
)
def test_a_job_joins_and_leaves_after_a_commit(ending, cause, nodes):
    cluster = run(Visit(nodes, ending=ending, ends=HAS_HEALED), nodes=nodes).cluster
    assert has_committed(cluster, replica=1, attempt=1)
    assert cluster.events(Kind.LEAVE_PAUSED, 1)
    assert causes(cluster) == [cause]
    assert cluster.attempts() == [1, 1]


@pytest.mark.parametrize("loop", ["optimizer", "titan", "diloco"])
def test_a_replica_that_is_still_compiling_leaves_without_entering_a_quorum(loop):
    visit = Visit(arrives=Moment("begins step 3"), ending="leave", ends=Moment("", 6.0))
    cluster = run(visit, loop=loop, compile_seconds=8.0, steps=8 if loop == "diloco" else 20).cluster
    assert cluster.events(Kind.RANKS_STARTED, 1)
    assert not cluster.events(Kind.QUORUM, 1)
    assert cluster.events(Kind.REPLICA_VACATED, 1)


def test_a_leaving_replica_saves_what_its_frozen_peer_has_missed():
    with replicating(3, Script(2, vacant=1, steps=100, step_seconds=1.0, loop="titan")) as training:
        cluster = training.cluster
        cluster.join(["node1"])
        cluster.until(lambda: has_committed(cluster, replica=1, attempt=1))
        cluster.signal(signal.SIGSTOP, "rank", host="node0")
        cluster.paths.leave_request(cluster.events(Kind.JOB_JOINED)[0].data["job"]).touch()
        saved = cluster.until(lambda: cluster.events(Kind.CHECKPOINT_ENDED, 1, complete=True), within=20.0)
        assert saved[0].data["step"] > cluster.state().replicas[0].sync_steps


def test_a_frozen_peer_does_not_keep_a_leaving_replica_from_its_last_checkpoint():
    script = Script(2, vacant=1, steps=100, step_seconds=1.0, hang_after=80.0, save_within=30.0)
    with replicating(1, script) as training:
        cluster = training.cluster
        job = cluster.join(["node1"])
        cluster.until(lambda: has_committed(cluster, replica=1, attempt=1))
        cluster.signal(signal.SIGSTOP, "rank", host="node0")
        cluster.until(lambda: cluster.state().replicas[1].sync_steps > cluster.state().replicas[0].sync_steps + 1)
        job.script.signal(signal.SIGUSR2)
        cluster.until(lambda: cluster.events(Kind.JOB_LEFT))
        saved = cluster.events(Kind.CHECKPOINT_ENDED, 1, complete=True)
        assert saved[-1].data["step"] == max(state.step for state in training.judge.committed_at)


def test_the_peers_compute_while_the_lighthouse_waits_for_a_replica_that_has_left():
    """By step 18, the peers report their commits only in heartbeats. The script's handler delays its exit.

    Two of the three replicas stay, because a minority would also wait for a renewal of the lease.
    """
    visit = Visit(ending="leave", ends=Moment("begins step 18"))
    training = run(visit, replicas=3, steps=23, step_seconds=1.25, uses_steps=True, on_sigterm="exit")
    assert training.cluster.events(Kind.LEAVE_PAUSED, 2)
    began = training.cluster.events(Kind.JOB_LEAVING)[0].t - UNIX_TIME
    commits = pairwise(sorted(training.judge.committed_at.values()))
    assert max(later - earlier for earlier, later in commits if later > began) < 1.5


def test_a_job_leaves_before_its_time_limit_and_returns_after_its_requeue():
    training = run(Visit(ending="time-limit", ends=Moment("", 20.0), returns=True), steps=40)
    first, second = training.queue.started
    assert (first.state, second.state) == ("REQUEUED", "COMPLETED")
    assert causes(training.cluster) == ["time_limit"]
    assert has_committed(training.cluster, replica=1, attempt=2)


def test_a_job_that_leaves_during_its_heal_fails_no_vote():
    cluster = run(Visit(ending="cancel", ends=Moment("is being healed")), steps=12, transfer_latency=0.15).cluster
    assert has_committed(cluster, replica=1, attempt=1)


def test_a_preemption_that_kills_a_starting_agent_is_no_failed_launch():
    with replicating(1, Script(replicas=2, vacant=1, steps=15, step_seconds=1.0)) as training:
        cluster = training.cluster
        job = cluster.join(["node1"])
        while not cluster.kernel.living("agent", host="node1"):
            cluster.wait(0.01)
        cluster.slurm.preempt(cluster.now + 120, job)
        assert cluster.ended() == 0
        assert causes(cluster) == ["preempted"]
        assert len(cluster.events(Kind.STEP_LAUNCHED, 1)) == 1
        assert not cluster.state().replicas[1].failures


def test_the_only_holder_stays_until_a_peer_has_healed_from_it():
    kill = Strike("kill rank", "begins step 14", host="node0")
    training = run(Visit(ending="cancel", ends=Moment("begins step 14", 0.3)), strikes=[kill])
    cluster = training.cluster
    (stopped,) = cluster.events(Kind.STEP_ENDING, 1, reason_code="leave")
    assert cluster.events(Kind.CHECKPOINT_ENDED, 1, complete=True)[0].t < stopped.t
    assert cluster.events(Kind.COMMIT, 0, attempt=2, committed=True)[0].t <= stopped.t
    assert not training.judge.exempted


def test_the_only_holder_saves_before_it_leaves_if_no_peer_heals_in_time():
    kill = Strike("kill rank", "begins step 14", host="node0")
    visit = Visit(ending="cancel", ends=Moment("begins step 14", 0.3))
    training = run(visit, strikes=[kill], steps=45, restart_seconds=22.0)
    first, last = training.cluster.events(Kind.CHECKPOINT_ENDED, 1, complete=True)
    assert 13 <= first.data["step"] < last.data["step"]
    assert not training.judge.exempted


def test_a_run_in_which_too_few_would_stay_saves_and_is_requeued():
    loss = Strike("kill node", "begins step 3", host="node1")
    visit = Visit(ending="leave", ends=HAS_HEALED)
    training = run(visit, strikes=[loss], code=EXIT_TRY_AGAIN, vacant=0, min_replicas=2, steps=60)
    (stop,) = training.cluster.events(Kind.STOP_REQUESTED)
    assert "only 1 of 2 replicas keep their nodes" in stop.data["why"]
    assert training.cluster.events(Kind.CHECKPOINT_ENDED, complete=True)[-1].t > stop.t


def test_a_lost_job_is_replaced_by_another_on_the_same_node():
    lost = Visit(ending="kill job", ends=HAS_HEALED)
    next_job = Visit(arrives=Moment("begins step 30"), reuses_nodes=True)
    training = run(lost, next_job, steps=45)
    assert [job.allocated for job in training.queue.started] == [("node1",), ("node1",)]
    assert causes(training.cluster) == ["lost"]
    assert has_committed(training.cluster, replica=1, attempt=2)
    assert training.cluster.attempts()[0] == 1


def test_a_job_with_no_kill_ends_when_the_node_of_its_script_is_lost():
    loss = Strike("kill node", "begins step 12", host="node1")
    training = run(Visit(nodes=2, survives_nodes=True), strikes=[loss], steps=14)
    assert training.queue.started[0].state == "CANCELLED"


@pytest.mark.parametrize("kind", ["kill controller", "kill node"])
def test_a_joined_replica_trains_on_while_the_controller_is_replaced_and_then_leaves(kind):
    strike = Strike(kind, "begins step 12", host="head")
    cluster = run(Visit(ending="leave", ends=Moment("begins step 16")), strikes=[strike], replicas=3, steps=25).cluster
    assert cluster.heads()[-1] == ("node1" if kind == "kill node" else "node0")
    assert cluster.events(Kind.ADOPTED)[0].t < cluster.events(Kind.LEAVE_PAUSED, 2)[0].t
    assert cluster.attempts()[1:] == [1, 1]


def test_a_job_without_a_use_ends_by_itself():
    training = run(Visit(), vacant=0, steps=75)
    (joined,) = training.cluster.events(Kind.JOB_JOINED)
    (left,) = training.cluster.events(Kind.JOB_LEFT)
    assert causes(training.cluster) == ["unused"]
    assert left.t - joined.t == pytest.approx(IDLE_LIMIT, abs=3.0)
    assert training.queue.started[0].state == "COMPLETED"


@pytest.mark.parametrize("is_node_lost", [False, True])
def test_a_job_ends_when_the_head_job_is_killed_and_starts_no_head(is_node_lost):
    with replicating(1, Script(replicas=2, vacant=1, steps=1000, step_seconds=2.0)) as training:
        cluster = training.cluster
        job = cluster.join(["node1"])
        cluster.trains(1)
        cluster.slurm.on_job_end = lambda: None
        if is_node_lost:  # Slurm then lists the head's job for another minute
            cluster.kill_node("node0")
        else:
            cluster.signal(signal.SIGKILL, host="node0")
        cluster.until(lambda: not cluster.kernel.living(), within=MAX_IDLE)
        assert job.state == "COMPLETED"
        assert lease.newest(cluster.paths.lease).epoch == 1


@pytest.mark.parametrize("on_sigterm", ["exit", "break"])
def test_a_script_that_ends_at_the_sigterm_of_its_job_does_not_finish_the_run(on_sigterm):
    training = run(Visit(ending="grace", ends=HAS_HEALED), on_sigterm=on_sigterm, steps=25)
    cluster = training.cluster
    assert [event.replica for event in cluster.events(Kind.RANK_DONE)] == [1, 0]
    assert cluster.events(Kind.REPLICA_VACATED, 1)
    assert cluster.events(Kind.RUN_ENDED)[0].data["why"] == "1 of 2 replicas finished"
    assert [event.replica for event in cluster.events(Kind.CHECKPOINT_STARTED, final=True)] == [0]
    assert training.model.step == 25


def test_the_only_holder_that_breaks_at_its_sigterm_writes_no_final_model():
    kill = Strike("kill rank", "begins step 14", host="node0")
    visit = Visit(ending="grace", ends=Moment("begins step 14", 0.3))
    training = run(visit, strikes=[kill], on_sigterm="break", save_every=1)
    assert [event.replica for event in training.cluster.events(Kind.CHECKPOINT_STARTED, final=True)] == [0]
    assert training.model.step == 20


def test_a_run_finishes_while_replica_0_is_vacant():
    loss = Strike("kill node", "begins step 3", host="node0")
    training = run(Visit(ending="leave", ends=HAS_HEALED), strikes=[loss], vacant=0, steps=45)
    assert training.cluster.events(Kind.REPLICA_VACATED, 0)
    assert FIRST_UNFINISHED in training.cluster.events(Kind.RUN_ENDED)[0].data["why"]
    assert training.model.step == 45
