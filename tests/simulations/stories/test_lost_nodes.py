"""A run that lacks nodes ends with code 75, so that another job resumes it. The program's own failures do not."""

import signal

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from tests.simulations.stories.endings import ECC, ending, fail_until_given_up
from tests.simulations.virtual.cluster import HEAD, running, training
from tests.support.world import World

NO_RESTARTS = {"in_place": Budget(0, 1.0), "step": Budget(0, 1.0)}


def started(replicas=1, hosts=1, spares=0, **policy):
    world = World(replicas, hosts, spares=spares, policy=Policy(backoff=0.0, **policy))
    for replica in range(replicas):
        world.up(replica)
    return world


def lose(world, replica, index=0):
    host = world.replica(replica).hosts[index]
    world.silent(replica, index)
    world.exit(replica)
    while replica in world.steps and host in world.replica(replica).hosts:
        if world.asked.get(replica) == "end":
            world.exit(replica)
        else:
            world.refused(replica)
    world.take(Kind.HOST_REMOVED, host=host)


def lost(names):
    return 75, Reason.NODES_LOST, f"{names} failed, and no spare node is left"


def test_node_after_the_last_spare():
    world = started(hosts=2, spares=1)
    lose(world, 0, 1)
    world.up(0)
    lose(world, 0, 1)
    assert ending(world) == lost("spare0")
    assert "--spares, it would have continued in the same job" in report.compute(Ledger(world.recorded)).advice[0]


def test_survivors_save_first():
    world = started(3, min_replicas=2)
    lose(world, 0)
    assert not world.supervisor.state.stop
    lose(world, 1)
    assert world.supervisor.state.save and world.running[2]
    assert ending(world) == lost("node0, node1")


@pytest.mark.parametrize(("code", "why"), [(143, ""), (143, "the run received SIGTERM"), (130, "Ctrl-C")])
def test_a_stop_during_that_save_is_final(code, why):
    world = started(2, min_replicas=2)
    lose(world, 0)
    world.stop(code, why)
    assert ending(world)[0] == code


def test_node_that_slurm_reports_without_restart_budget():
    world = started(**NO_RESTARTS)
    world.exit(0, "srun: error: Node failure on node0")
    assert ending(world) == lost("node0")


def test_separate_replica_is_resumed_after_the_others_have_finished():
    world = started(2)
    lose(world, 0)
    world.done(1)
    assert ending(world) == lost("node0")


@pytest.mark.parametrize(("what", "code"), [(ECC, 75), ("ValueError", 93), ("No route to host", 1)])
def test_only_a_hardware_error_blames_the_node(what, code):
    world = started(hosts=2, outage_timeout=0.0)
    fail_until_given_up(world, 0, what)
    assert ending(world)[0] == code


def test_program_that_fails_after_a_tolerated_loss_is_not_requeued():
    world = started(2, **NO_RESTARTS)
    lose(world, 0)
    world.wait(1000.0)
    fail_until_given_up(world, 1, "ValueError")
    assert ending(world)[0] != 75


def test_crashes_of_survivors_without_a_quorum_do_not_blame_the_program():
    world = started(3, min_replicas=3, **NO_RESTARTS)
    world.silent(0)
    world.exit(0)
    fail_until_given_up(world, 1, "no quorum")
    assert ending(world) == lost("node0")


@pytest.mark.parametrize(("one_passes", "code"), [(True, 75), (False, 97)])
def test_health_check_of_a_new_run_blames_a_node_if_another_passes(one_passes, code):
    world = World(hosts=2, policy=Policy(**NO_RESTARTS))
    if one_passes:
        world.join(0, 0)
    world.unhealthy(0, 1)
    assert ending(world)[0] == code


def test_launch_that_fails_without_a_lost_node_is_not_requeued():
    world = World(policy=Policy(**NO_RESTARTS))
    world.refused(0)
    assert ending(world)[0] == 97


def assert_requeued(cluster):
    assert cluster.ended(within=300.0) == 75
    assert cluster.slurm.state == "REQUEUED"
    assert not cluster.paths.stop.exists()


@pytest.mark.parametrize("dead", [("node1",), ("node0",), ("node0", "node2")])
def test_job_is_requeued_by_whichever_head_is_left(dead):
    with training(1, 1, 3) as cluster:
        cluster.slurm.job.may_requeue = True
        for host in dead:
            cluster.kill_node(host)
        assert_requeued(cluster)


@pytest.mark.parametrize("is_removed", [False, True])
def test_node_that_is_lost_before_the_first_launch(is_removed):
    with running(2, 1, 2) as cluster:
        cluster.slurm.job.may_requeue = True
        if is_removed:
            cluster.slurm.job.hosts.remove("node1")
        else:
            cluster.kill_node("node1")
        assert_requeued(cluster)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("first_head", ["dead", "deposed"])
def test_time_limit_requeues_after_a_failover(seed, first_head):
    with training(seed, 2, spares=1) as cluster:
        cluster.slurm.job.may_requeue = True
        if first_head == "dead":
            cluster.kill_node("node0")
            cluster.trains(0, attempt=2)
        else:
            cluster.signal(signal.SIGSTOP, *HEAD)
            cluster.adopted()
            cluster.signal(signal.SIGCONT, *HEAD)
            cluster.wait(10.0)
        cluster.signal(signal.SIGUSR2, "head")
        assert_requeued(cluster)


def test_job_is_requeued_if_no_node_can_start_a_head():
    with training(3, 2, orphan_timeout=60.0) as cluster:
        cluster.slurm.job.may_requeue = True
        cluster.slurm.srun_fault = lambda client: 1
        cluster.kill_node("node0")
        assert_requeued(cluster)
