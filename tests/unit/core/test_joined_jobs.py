"""The decisions about joined jobs, on a scripted cluster."""

from dataclasses import replace

import pytest

from slurm_ft.core import job_decisions
from slurm_ft.core.actions import BeginLeave
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.job_state import Departure, LeaveCause
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import State
from slurm_ft.core.transitions import observe
from tests.support.joined_world import JoinedWorld
from tests.support.world import World


def training(replicas=2, hosts=1, **policy):
    world = World(replicas, hosts, policy=Policy(**policy))
    for replica in range(replicas):
        trains(world, replica)
    return world


def trains(world, replica, step=5):
    world.join(replica)
    world.quorum(replica)
    world.commit(replica, step)


def lose_node(world, replica):
    """Slurm takes the replica's first node from its job."""
    host = world.replica(replica).hosts[0]
    world.take(Kind.AGENT_UNREACHABLE, replica, step=world.steps[replica], host=host)
    world.take(Kind.HOST_REMOVED, host=host)
    world.exit(replica)


def fail_for_good(world, replica):
    world.fail(replica)
    while replica in world.asked:
        world.obey(replica)


def arrive(world, job, *hosts):
    world.take(Kind.JOB_JOINED, job=job, job_id=job, hosts=list(hosts))


def leave(world, job, within=100.0, is_signaled=False):
    world.supervisor.perform(BeginLeave(job, LeaveCause.TIME_LIMIT, "its time is up", within, is_signaled))
    world.wait(0.001)


def pause(world, replica, step):
    world.commit(replica, step)
    world.take(Kind.LEAVE_PAUSED, replica, attempt=world.replica(replica).attempt, step=step)


def with_joined_replica(replicas=2, hosts=1, **policy):
    """The last replica trains in the job `a`."""
    world = training(replicas, hosts, **policy)
    lose_node(world, replicas - 1)
    arrive(world, "a", *(f"a{index}" for index in range(hosts)))
    trains(world, replicas - 1)
    return world


def job(world, name):
    return world.supervisor.state.jobs[name]


def test_a_replica_moves_to_a_joined_job_as_a_whole_and_frees_its_healthy_node():
    world = with_joined_replica(hosts=2)
    assert world.replica(1).hosts == ("a0", "a1")
    assert world.supervisor.state.spares == ("node3",)
    assert world.replica(0).attempt == 1
    world.restart()


def test_a_replica_of_two_nodes_takes_no_single_spare_of_another_job():
    world = with_joined_replica(replicas=3, hosts=2)
    lose_node(world, 2)
    assert world.replica(2).state is State.PARKED
    assert world.replica(2).hosts == ("a0", "a1")
    assert world.supervisor.state.spares == ("node5",)

    lose_node(world, 1)
    assert world.replica(1).hosts == ("node5", "node3")


def test_a_replica_leaves_once_its_peer_has_the_same_commit_and_returns_without_a_restart():
    world = with_joined_replica()
    restarts = world.replica(1).restarts
    failures = world.supervisor.state.failures
    leave(world, "a")
    pause(world, 1, 6)
    assert 1 not in world.asked
    world.commit(0, 6)
    assert world.asked == {1: "end"}
    world.exit(1)
    assert world.replica(1).is_vacant
    assert job(world, "a").left is not None

    arrive(world, "b", "a0")
    trains(world, 1, step=9)
    assert world.replica(1).state is State.TRAINING
    assert world.replica(1).restarts == restarts
    assert world.supervisor.state.failures == failures
    assert not world.supervisor.state.bad_hosts
    world.restart()


def test_a_replica_that_does_not_pause_is_stopped_in_time_without_a_failure():
    world = with_joined_replica()
    leave(world, "a", within=30.0)
    world.wait(29.0)
    assert 1 not in world.asked
    world.wait(2.0)
    world.exit(1)
    assert world.replica(1).is_vacant
    assert world.replica(1).failure is None


def test_the_only_holder_saves_and_trains_on_until_a_peer_has_healed():
    world = with_joined_replica()
    world.fail(0)
    leave(world, "a")
    assert world.supervisor.state.save is not None
    assert not job_decisions.should_pause(world.now, world.replica(1), world.supervisor.state)
    world.cleared(0)
    world.commit(0, 6)
    assert job_decisions.should_pause(world.now, world.replica(1), world.supervisor.state)
    assert len([event for event in world.recorded if event.kind is Kind.SAVE_REQUESTED]) == 1


@pytest.mark.parametrize("is_signaled", [True, False])
def test_the_only_holder_may_save_until_the_sigkill_that_follows_a_sigterm(is_signaled):
    world = with_joined_replica()
    world.fail(0)
    leave(world, "a", within=20.0, is_signaled=is_signaled)
    world.take(Kind.SAVE_EXTENDED, id=world.supervisor.state.save.id, within=60.0)
    world.wait(22.0)
    assert (world.replica(1).state is State.TRAINING) == is_signaled


def test_a_starting_replica_waits_for_its_first_commit_beside_a_donor_that_leaves_too():
    world = with_joined_replica(3)
    lose_node(world, 1)
    arrive(world, "b", "b0")
    world.join(1)
    lose_node(world, 0)
    state = world.supervisor.state
    departure = Departure(LeaveCause.TIME_LIMIT, "its time is up", due=world.now + 100.0)
    state = replace(state, jobs={name: replace(each, departure=departure) for name, each in state.jobs.items()})
    action, why = job_decisions.leave(world.now, state.replicas[1], departure, state, Policy())
    assert action is None
    assert why.endswith("waiting for its first commit")


def test_a_paused_replica_trains_on_if_no_peer_has_its_last_commit():
    world = with_joined_replica()
    leave(world, "a")
    pause(world, 1, 6)
    assert job_decisions.should_pause(world.now, world.replica(1), world.supervisor.state)
    world.wait(20.0)
    assert 1 not in world.asked
    assert not job_decisions.should_pause(world.now, world.replica(1), world.supervisor.state)


def test_a_run_that_would_fall_below_its_minimum_saves_and_asks_for_a_requeue():
    world = training(3, min_replicas=2)
    lose_node(world, 2)
    arrive(world, "a", "a0")
    trains(world, 2)
    lose_node(world, 1)
    assert not world.supervisor.state.stop
    leave(world, "a")
    assert world.supervisor.state.save is not None
    assert 2 not in world.asked, "its ranks take part in the checkpoint"
    world.settle()
    assert world.code == 75
    assert world.supervisor.state.stop_reason is Reason.NODES_LOST


def test_ranks_that_exit_on_the_sigterm_of_their_job_do_not_finish_the_training():
    world = with_joined_replica()
    leave(world, "a", is_signaled=True)
    world.done(1)
    world.exit(1)
    assert not world.supervisor.state.training_is_finished
    assert world.replica(0).state is State.TRAINING
    assert world.replica(1).is_vacant


def test_a_job_without_use_leaves_after_a_minute():
    world = training()
    arrive(world, "a", "a0")
    world.wait(59.0)
    assert job(world, "a").departure is None
    world.wait(2.0)
    assert job(world, "a").left is not None
    assert job(world, "a").departure.cause is LeaveCause.UNUSED
    assert not world.supervisor.state.spares


def test_a_waiting_job_takes_over_from_one_that_leaves():
    world = with_joined_replica()
    arrive(world, "b", "b0")
    leave(world, "a", within=0.0)
    world.exit(1)
    assert world.replica(1).hosts == ("b0",)
    assert world.replica(1).state is State.LAUNCHING


def test_a_replica_that_was_given_up_returns_once_for_each_new_job():
    world = training(in_place=Budget(0, 600.0), step=Budget(0, 600.0))
    fail_for_good(world, 1)
    assert world.replica(1).state is State.FAILED

    arrive(world, "a", "a0")
    assert world.replica(1).hosts == ("a0",)
    trains(world, 1)
    fail_for_good(world, 1)
    world.wait(61.0)
    assert world.replica(1).state is State.FAILED
    assert job(world, "a").left is not None


def test_a_run_whose_only_present_replica_crashes_fails_for_good():
    world = World(2, absent=1)
    for _ in range(10):
        if world.replica(0).state is State.LAUNCHING:
            world.join(0)
        if world.replica(0).state is State.RUNNING:
            world.crash(0)
        world.wait(30.0)
    world.settle()
    assert world.code == 93


@pytest.mark.parametrize(
    ("hosts", "error"),
    [(["x"], "a replica needs 2 nodes"), (["x", "node3"], "has node3 already"), (["x", "node2"], None)],
)
def test_a_job_needs_a_whole_replica_of_nodes_that_the_run_does_not_use(hosts, error):
    world = training(hosts=2)
    lose_node(world, 1)
    refusal = job_decisions.why_refuse(hosts, world.supervisor.state)
    assert refusal is None if error is None else error in refusal.error


def test_a_job_does_not_start_from_an_older_state_while_the_newest_may_return():
    world = training(hosts=2)
    for replica in (0, 1):
        world.take(Kind.AGENT_UNREACHABLE, replica, step=1, host=world.replica(replica).hosts[0])
    arrive(world, "a", "a0", "a1")
    lose_node(world, 1)
    assert world.replica(1).state is State.PARKED

    world.take(Kind.AGENT_RECONNECTED, 0, step=1, host="node0")
    assert world.replica(1).hosts == ("a0", "a1")


def test_a_program_without_torchft_ends_if_it_was_started_with_absent_replicas():
    world = World(3, absent=1)
    world.up(0)
    world.take(Kind.SEPARATE)
    world.settle()
    assert world.code == 93


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_shared_run_refuses_a_program_without_torchft_also_if_all_jobs_run(has_trained):
    world = World(0)
    shared = {"job_id": "7", "jobs": 2, "replica_size": 1, "trained": has_trained, "torchft": False}
    world.take(Kind.RUN_STARTED, replicas=[[], []], ranks_per_host=1, **shared)
    for replica in range(2):
        arrive(world, f"7_{replica}", f"node{replica}")
        world.up(replica)
    assert not world.supervisor.state.uses_torchft
    world.take(Kind.SEPARATE)
    world.settle()
    assert world.code == 93


def test_only_a_job_whose_replica_has_committed_counts_as_having_trained():
    world = with_joined_replica()
    leave(world, "a", within=0.0)
    world.exit(1)
    arrive(world, "b", "b0")
    world.join(1)
    leave(world, "b", within=0.0)
    world.exit(1)
    assert job(world, "a").has_trained
    assert not job(world, "b").has_trained


def test_all_replicas_of_a_job_that_has_left_are_without_nodes():
    world = JoinedWorld(own=1, vacant=2)
    world.offer("7", "x", "y")
    world.heal(1)
    world.heal(2)
    world.train(3)
    state = observe(world.supervisor.state, Event(world.now, Kind.JOB_LEFT, None, {"job": "stay-7"}))
    assert [replica.is_vacant for replica in state.replicas] == [False, True, True]
    assert state.jobs["stay-7"].has_trained
