"""The loss of the head, with the real head, controller and agents on the virtual cluster."""

import signal

import pytest

from slurm_ft.agent.failover import MAX_TRIES
from slurm_ft.controller.checkpoints.last_write import LastWrite
from slurm_ft.controller.stopping import Stopper
from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_FAILED, EXIT_LAUNCH, EXIT_TRY_AGAIN
from slurm_ft.head import head
from slurm_ft.head.children import MAX_CRASHES
from slurm_ft.run_folder import lease
from tests.simulations.virtual.cluster import HEAD, training
from tests.simulations.virtual.kernel import obey_signals, sleep

RACE_SEEDS = range(8)
"""For stories whose race only some schedules reach. Any change to the code gives a seed another schedule."""


def tries(cluster):
    """Returns the node of each srun that was to start a head, for an agent of a replica."""
    clients = [process for process in cluster.kernel.processes.values() if process.role == "srun"]
    clients = [client for client in clients if client.step and "deputy" not in client.step.name]
    return [client.host for client in clients if client.option("job-name").startswith("sft-head-")]


def break_srun(cluster, *hosts):
    cluster.slurm.srun_fault = lambda client: EXIT_LAUNCH if client.host in hosts else None


@pytest.mark.parametrize(("replicas", "hosts"), [(2, 1), (3, 2)])
def test_dead_head_node_is_replaced_in_the_same_job(replicas, hosts):
    with training(1, replicas, hosts, spares=1) as cluster:
        survivors = [rank for replica in range(1, replicas) for rank in cluster.ranks(replica)]
        cluster.kill_node("node0")
        cluster.trains(0, attempt=2)
        assert all(rank.alive for rank in survivors)
        assert cluster.finish() == 0
        assert len(tries(cluster)) == 1
        assert [event.epoch for event in cluster.events(Kind.HEAD_STARTED)] == [1, 2]
        assert [event.data["bad"] for event in cluster.events(Kind.HOST_REPLACED)] == ["node0"]
        assert cluster.attempts() == [2] + [1] * (replicas - 1)
        assert cluster.slurm.state == "CANCELLED"


def test_two_failovers_restart_no_rank():
    with training(2, 2) as cluster:
        first = cluster.ranks(0)
        cluster.signal(signal.SIGSTOP, *HEAD)  # the exit of the batch script would end the job
        cluster.adopted()
        cluster.signal(signal.SIGKILL, "rank", host="node1")
        cluster.trains(1, attempt=2)
        cluster.signal(signal.SIGKILL, *HEAD, host=cluster.heads()[1])
        assert cluster.adopted(2).epoch == 3
        assert cluster.ranks(0) == first
        assert cluster.finish() == 0
        assert [event.data["rung"] for event in cluster.events(Kind.RANKS_STARTED, 1)] == ["", "in place"]
        assert [event.epoch for event in cluster.events(Kind.HEAD_STARTED)] == [1, 2, 3]


@pytest.mark.parametrize(("seed", "replicas"), [(3, 2), (4, 3)])
def test_paused_head_is_deposed_and_exits_with_the_runs_code(seed, replicas):
    with training(seed, replicas) as cluster:
        ranks = cluster.ranks()
        old = cluster.kernel.living(*HEAD)
        cluster.signal(signal.SIGSTOP, *HEAD, "srun")
        assert cluster.adopted().epoch == 2
        cluster.signal(signal.SIGCONT, host="node0")
        cluster.until(lambda: [process for process in old if process.alive] == [cluster.batch_script], within=10.0)
        cluster.until(lambda: not cluster.kernel.living("srun", host="node0"), within=10.0)
        assert cluster.ranks() == ranks
        cluster.signal(signal.SIGKILL, "rank", host="node1")
        cluster.trains(1, attempt=2)
        assert cluster.finish() == 0
        assert cluster.batch_script.code == 0
        assert cluster.slurm.state == "COMPLETED"
        assert cluster.attempts() == [1, 2, 1][:replicas]
        assert len(cluster.events(Kind.STEP_LAUNCHED)) == replicas
        assert cluster.events(Kind.RUN_ENDED)[0].epoch == 2


def test_controller_that_was_paused_as_it_started_does_not_misdirect_new_agents():
    with training(17, 2) as cluster:
        cluster.signal(signal.SIGKILL, "controller")
        while not cluster.kernel.living("controller"):
            cluster.wait(0.01)
        cluster.signal(signal.SIGSTOP, *HEAD)
        assert cluster.adopted().epoch == 2
        cluster.signal(signal.SIGCONT, *HEAD)
        cluster.until(lambda: len(cluster.kernel.living("controller")) == 1)
        cluster.signal(signal.SIGKILL, "agent", host="node0")
        cluster.trains(0, attempt=2)
        assert cluster.finish() == 0
        assert cluster.attempts() == [2, 1]


@pytest.mark.parametrize("replicas", [3, 7])
def test_isolated_head_fails_over_and_its_replica_moves_to_a_spare(replicas):
    with training(5, replicas, spares=1) as cluster:
        (stale,) = cluster.ranks(0)
        cluster.cut("node0")
        cluster.trains(0, attempt=2)
        assert len(cluster.heads()) == 2
        assert cluster.heads()[1] != "node0"
        assert not cluster.kernel.living("controller", host="node0"), "it has seen the new epoch in the run folder"
        cluster.heal("node0")
        cluster.until(lambda: not stale.alive, within=10.0)
        assert cluster.finish() == 0
        assert cluster.attempts() == [2] + [1] * (replicas - 1)


def test_isolated_head_of_two_nodes_keeps_the_lease():
    """Neither half is a majority, so the head stays where it is."""
    with training(6, 2) as cluster:
        cluster.cut("node0")
        cluster.wait(40.0)
        cluster.heal("node0")
        cluster.wait(5.0)
        assert cluster.finish() == 0
        assert cluster.heads() == ["node0"]
        assert tries(cluster) == []
        assert cluster.attempts()[0] == 1


@pytest.mark.parametrize("seed", RACE_SEEDS)
def test_isolated_head_node_claims_last_after_another_node_has_failed_to_start_a_head(seed):
    with training(seed, 3) as cluster:
        cluster.slurm.srun_fault = lambda client: EXIT_LAUNCH if len(tries(cluster)) == 1 else None
        cluster.cut("node0")
        cluster.signal(signal.SIGKILL, "deputy")  # it could claim before any agent
        cluster.until(lambda: len(tries(cluster)) == 2)
        assert sorted(tries(cluster)) == ["node1", "node2"]
        cluster.adopted()
        cluster.heal("node0")
        assert cluster.finish() == 0


@pytest.mark.parametrize("seed", RACE_SEEDS)
def test_isolated_nodes_do_not_keep_the_others_from_claiming(seed):
    """Their tries do not count, since they cannot reach slurmctld."""
    with training(seed, 4) as cluster:
        cluster.signal(signal.SIGSTOP, *HEAD)
        cluster.cut("node1")
        cluster.cut("node2")
        cluster.until(lambda: len(cluster.heads()) == 2, within=120.0)
        assert cluster.heads()[1] == "node3"  # through its agent, or through the deputy if that runs there
        cluster.heal("node1")
        cluster.heal("node2")
        assert cluster.finish() == 0


@pytest.mark.parametrize(("replicas", "outage"), [(2, 240.0), (3, 25.0)])
def test_head_starts_when_slurmctld_returns(replicas, outage):
    with training(9, replicas, spares=1) as cluster:
        cluster.stop_slurmctld()
        cluster.kill_node("node0")
        cluster.wait(outage)
        cluster.start_slurmctld()
        cluster.adopted(within=45.0)
        cluster.trains(0, attempt=2)
        assert cluster.finish() == 0
        assert cluster.attempts() == [2] + [1] * (replicas - 1)


def test_outage_longer_than_the_orphan_timeout_does_not_end_the_run():
    """Neither the agents nor the deposed head, which is the batch script, may give up."""
    with training(10, 2, orphan_timeout=90.0) as cluster:
        ranks = cluster.ranks()
        cluster.stop_slurmctld()
        cluster.signal(signal.SIGSTOP, *HEAD)
        cluster.until(lambda: tries(cluster))
        cluster.signal(signal.SIGCONT, *HEAD)
        cluster.wait(170.0)
        cluster.start_slurmctld()
        cluster.adopted()
        assert cluster.ranks() == ranks
        assert cluster.finish() == 0
        assert cluster.slurm.state == "COMPLETED"


@pytest.mark.parametrize("srun", ["fails as slurmctld returns", "hangs"])
def test_tries_without_an_answer_from_slurmctld_do_not_count(srun):
    def in_an_outage(client):
        if len(tries(cluster)) > MAX_TRIES:
            return None
        cluster.stop_slurmctld()
        if srun == "hangs":
            cluster.kernel.after(55.0, cluster.start_slurmctld)
            sleep(1000.0)
        client.on_exit.append(cluster.start_slurmctld)

    with training(11, 2, spares=1) as cluster:
        cluster.signal(signal.SIGKILL, "deputy")
        cluster.slurm.srun_fault = in_an_outage
        cluster.kill_node("node0")
        cluster.adopted(within=180.0)
        assert tries(cluster) == ["node1"] * (MAX_TRIES + 1)
        assert cluster.finish() == 0


def test_only_other_node_takes_over_after_it_was_given_up():
    with training(1, 2, outage_timeout=30.0) as cluster:
        cluster.wait(5.0)  # for the deputy
        cluster.cut("node1")
        cluster.until(lambda: cluster.events(Kind.PARKED, 1), within=180.0)
        cluster.wait(1.0)
        cluster.kill_node("node0")
        cluster.heal("node1")
        cluster.until(lambda: "node1" in cluster.heads(), within=180.0)


def test_refusals_just_after_an_outage_do_not_count():
    with training(16, 2, spares=1) as cluster:
        cluster.signal(signal.SIGKILL, "deputy")
        cluster.stop_slurmctld()
        cluster.kill_node("node0")
        cluster.wait(55.0)
        cluster.start_slurmctld()
        break_srun(cluster, "node1")
        cluster.until(lambda: len(tries(cluster)) == 1 + MAX_TRIES)
        cluster.wait(1.0)
        break_srun(cluster)
        cluster.adopted()
        assert cluster.finish() == 0


def assert_released(cluster):
    assert cluster.ended(within=150.0) == EXIT_TRY_AGAIN
    assert cluster.slurm.state == "CANCELLED"
    assert "no node could take over from the head on node0" in cluster.events(Kind.RUN_ENDED)[0].data["why"]


def test_allocation_is_released_when_no_node_can_start_a_head():
    with training(12, 3, orphan_timeout=60.0) as cluster:
        break_srun(cluster, "node1", "node2")
        cluster.signal(signal.SIGKILL, "deputy")  # which would release it too
        cluster.kill_node("node0")
        cluster.wait(59.0)
        assert len(cluster.ranks()) == 2
        assert_released(cluster)
        assert sorted(tries(cluster)) == ["node1"] * MAX_TRIES + ["node2"] * MAX_TRIES


@pytest.mark.parametrize("seed", RACE_SEEDS)
def test_allocation_is_released_although_an_isolated_node_keeps_trying(seed):
    """Both agents give up while node1, which cannot cancel the job, holds a claim."""

    def srun_fault(client):
        if client.host == "node1":
            sleep(1000.0)
        return EXIT_LAUNCH

    with training(seed, 3, orphan_timeout=30.0) as cluster:
        cluster.slurm.srun_fault = srun_fault
        cluster.kill_node("node0")
        cluster.cut("node1")
        assert_released(cluster)


def test_agent_that_gives_up_does_not_end_the_run_before_it_can_cancel_the_job():
    with training(15, 2, orphan_timeout=60.0) as cluster:
        break_srun(cluster, "node1")
        cluster.kill_node("node0")
        cluster.until(lambda: not cluster.ranks(), within=120.0)
        cluster.stop_slurmctld()
        cluster.wait(120.0)
        assert not cluster.events(Kind.RUN_ENDED)
        cluster.start_slurmctld()
        assert_released(cluster)


def test_allocation_is_released_when_failover_is_impossible_after_an_outage():
    with training(14, 2, orphan_timeout=60.0) as cluster:
        break_srun(cluster, "node1")
        cluster.stop_slurmctld()
        cluster.kill_node("node0")
        cluster.wait(70.0)
        cluster.start_slurmctld()
        assert len(cluster.ranks()) == 1
        assert_released(cluster)


def test_orphaned_agent_exits_without_ending_a_supervised_run():
    with training(15, 3, orphan_timeout=30.0) as cluster:
        cluster.cut("node2")
        cluster.wait(29.0)
        assert cluster.ranks(2)
        cluster.until(lambda: not cluster.kernel.living(host="node2"), within=15.0)
        assert lease.newest_epoch(cluster.paths.lease) == 1
        cluster.heal("node2")
        cluster.trains(2, attempt=2)
        assert cluster.finish() == 0
        assert cluster.attempts() == [1, 1, 2]


def stop(cluster):
    cluster.paths.stop.touch()
    while not cluster.events(Kind.STEP_ENDING):
        cluster.wait(0.01)


@pytest.mark.parametrize(("replicas", "hosts", "exited_steps"), [(1, 2, 0), (3, 1, 1)])
def test_job_ends_although_the_head_node_dies_just_after_a_stop(replicas, hosts, exited_steps):
    """No agent is left, but the run has not ended. After that, the head has no successor (docs/limits.md)."""
    with training(1, replicas, hosts) as cluster:
        stop(cluster)
        while cluster.kernel.living("agent") or len(cluster.events(Kind.STEP_EXITED)) < exited_steps:
            cluster.wait(0.001)
        cluster.kill_node("node0")
        assert cluster.ended() == 143


@pytest.mark.parametrize("can_start_head", [True, False])
def test_deputy_replaces_a_head_that_dies_during_the_last_write(monkeypatch, can_start_head):
    monkeypatch.setattr(LastWrite, "may_end", lambda *_: len(cluster.heads()) > 1)
    with training(1, 1, hosts=2, orphan_timeout=60.0) as cluster:
        stop(cluster)
        cluster.until(lambda: cluster.events(Kind.STEP_EXITED))
        break_srun(cluster, *([] if can_start_head else ["node1"]))
        cluster.kill_node("node0")
        assert cluster.ended() == (143 if can_start_head else EXIT_TRY_AGAIN)


@pytest.mark.parametrize("hosts", [1, 2])
def test_deputy_replaces_the_head_if_no_other_node_has_an_agent(hosts):
    with training(1, 1, hosts, spares=1) as cluster:
        if hosts == 2:  # as between two job steps
            cluster.signal(signal.SIGKILL, "agent", host="node1")
        cluster.kill_node("node0")
        cluster.trains(0, attempt=2, within=120.0)
        assert cluster.finish() == 0


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_stop_outlasts_the_controller_that_has_just_seen_it(fault, monkeypatch):
    def stop_and_fail(*arguments):
        monkeypatch.undo()
        cluster.signal(fault, "controller")
        obey_signals()

    with training(1, 2) as cluster:
        monkeypatch.setattr(Stopper, "stop", stop_and_fail)
        cluster.paths.stop.touch()
        assert cluster.ended() == 143


def crash_controllers(cluster):
    for _ in range(MAX_CRASHES + 1):
        while not cluster.kernel.living("controller"):
            cluster.wait(0.01)
        cluster.signal(signal.SIGKILL, "controller")
        cluster.wait(0.01)


def test_head_that_gives_up_on_the_controller_has_the_keepers_write(monkeypatch):
    writes = []
    monkeypatch.setattr(head, "store_held_states", lambda *_: (sleep(100.0), writes.append(cluster.slurm.state)))
    with training(1, 1, hosts=2, head_timeout=40.0) as cluster:
        crash_controllers(cluster)
        assert cluster.ended(within=200.0) == EXIT_FAILED
        assert writes == ["RUNNING"] and cluster.heads() == ["node0"]
        assert "crash loop" in cluster.events(Kind.RUN_ENDED)[0].data["why"]


def test_job_ends_if_the_last_head_gives_up_and_no_agent_is_left():
    with training(1, 1, hosts=2, orphan_timeout=60.0) as cluster:
        cluster.kill_node("node0")
        cluster.until(lambda: len(cluster.heads()) == 2)
        cluster.signal(signal.SIGKILL, "agent", "deputy", "rank")
        crash_controllers(cluster)
        assert cluster.ended() == EXIT_FAILED
