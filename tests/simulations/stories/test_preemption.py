"""SIGTERM from Slurm, with the real head, controller and agents on the virtual cluster."""

import signal
from types import SimpleNamespace

import pytest

from slurm_ft.agent.jit import JitWrites
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.sigterm import ANSWER_TIMEOUT
from slurm_ft.controller.preemption import QUERY_TIMEOUT
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.slurm.client import SlurmClient
from tests.simulations.virtual.cluster import HEAD, running, simulating, training


def assert_preempted(cluster):
    assert cluster.ended() == EXIT_TRY_AGAIN
    assert "preempted" in cluster.events(Kind.RUN_ENDED)[0].data["why"]
    asked = cluster.events(Kind.SAVE_ASKED)
    assert len({(event.replica, event.data["index"]) for event in asked}) == cluster.spec.hosts - cluster.spec.spares
    assert cluster.attempts() == [1] * cluster.spec.replicas
    assert not cluster.events(Kind.AGENT_LOST)


@pytest.mark.parametrize("seed", range(3))
def test_grace_time_is_no_failure(seed):
    with training(seed, 2, hosts=2, spares=1) as cluster:
        cluster.slurm.preempt(cluster.now + 120)
        assert_preempted(cluster)


def test_preemption_that_kills_starting_agents_is_not_missed():
    with running(1, 1, hosts=2) as cluster:
        while not cluster.kernel.living("agent"):
            cluster.wait(0.01)
        cluster.slurm.preempt(cluster.now + 120)
        assert cluster.ended(within=30) == EXIT_TRY_AGAIN
        assert "preempted" in cluster.events(Kind.RUN_ENDED)[0].data["why"]
        assert cluster.attempts() == [0]


def test_head_in_a_job_step_tells_a_preemption_from_a_stop():
    with training(1, 2) as cluster:
        cluster.signal(signal.SIGSTOP, "head", "controller", "lighthouse")
        cluster.adopted()
        cluster.slurm.preempt(cluster.now + 120)
        assert_preempted(cluster)


@pytest.mark.parametrize("is_preempted", [True, False])
def test_deposed_head_forwards_sigterm_unless_it_is_a_preemption(is_preempted):
    with training(1, 2) as cluster:
        cluster.signal(signal.SIGSTOP, *HEAD)
        cluster.adopted()
        cluster.signal(signal.SIGCONT, *HEAD)
        cluster.wait(10.0)
        for rank in cluster.ranks():  # so that the stop takes a while
            rank.blocked.add(signal.SIGTERM)
        if is_preempted:
            cluster.slurm.preempt(cluster.now + 120)
        cluster.wait(2.0)
        cluster.batch_script.signal(signal.SIGTERM)  # the first head of a mesh is a job step
        assert cluster.ended() == (EXIT_TRY_AGAIN if is_preempted else 143)
        assert not cluster.paths.stop.exists()


def test_sigterm_to_all_agents_counts_as_a_preemption_if_slurm_does_not_respond():
    with training(1, 2, hosts=2) as cluster:
        cluster.slurm.preempt(cluster.now + 120)
        cluster.stop_slurmctld()
        cluster.until(lambda: cluster.events(Kind.RUN_ENDED))
        cluster.start_slurmctld()
        assert_preempted(cluster)


def test_slow_answer_reaches_the_agents_that_asked_during_the_query():
    with training(1, 2, hosts=2) as cluster:
        agents = cluster.kernel.living("agent")
        cluster.slurm.preempt(cluster.now + 120)
        cluster.slurm.query_delay = 0.9 * QUERY_TIMEOUT
        assert_preempted(cluster)
        assert [agent.code for agent in agents] == [0] * 4  # none has given up waiting


@pytest.mark.parametrize("slurm_responds", [True, False])
def test_sigterm_to_one_agent_restarts_only_its_replica(slurm_responds):
    with training(1, 2) as cluster:
        (rank,) = cluster.ranks(1)
        cluster.slurm.is_up = slurm_responds
        cluster.signal(signal.SIGTERM, "agent", host="node1")
        cluster.until(lambda: not rank.alive, within=2.0 if slurm_responds else ANSWER_TIMEOUT)
        cluster.start_slurmctld()
        cluster.trains(1, attempt=2)
        assert cluster.finish() == 0
        assert cluster.attempts() == [1, 2]


def test_agent_without_a_controller_does_not_wait_forever():
    with training(1, 1) as cluster:
        (rank,) = cluster.ranks(0)
        cluster.signal(signal.SIGSTOP, "controller")
        cluster.signal(signal.SIGTERM, "agent")
        cluster.until(lambda: not rank.alive, within=ANSWER_TIMEOUT + 1)


@pytest.mark.parametrize("has_controller", [True, False])
def test_ranks_write_to_storage_if_no_controller_is_left_to_have_the_keepers_write(monkeypatch, has_controller):
    """A batch shell without `exec` dies of SIGTERM, and Slurm then kills the rest of the batch step."""
    commands = []
    monkeypatch.setattr(JitWrites, "_is_alive", lambda self, rank: True)
    with training(1, 1) as cluster:
        (rank,) = cluster.ranks(0)
        write = JitWrites.write

        async def write_with_an_armed_rank(self, *arguments):
            self._armed.add(0)
            self._socket = SimpleNamespace(send=lambda _, command: commands.append(command))
            await write(self, *arguments)

        monkeypatch.setattr(JitWrites, "write", write_with_an_armed_rank)
        if not has_controller:
            cluster.signal(signal.SIGSTOP, "controller")
        cluster.signal(signal.SIGTERM, "agent")
        cluster.until(lambda: not rank.alive)
        assert commands[0] == {"type": "jit", "to_storage": not has_controller}


@pytest.mark.parametrize(
    ("receiver", "job_ends", "kill_grace", "in_order"),
    [("controller", False, 30.0, True), ("agent", False, 5.0, False), ("agent", True, 30.0, True)],
)
def test_actors_stop_in_order_only_if_the_run_ends(monkeypatch, receiver, job_ends, kill_grace, in_order):
    commands = []
    monkeypatch.setattr(RankSocket, "broadcast", lambda self, command: commands.append(command["type"]))
    replica = ReplicaSpec(("rank",), zygote=False, compile_cache=False)
    spec = RunSpec("story", replica, 2, policy=Policy(kill_grace=kill_grace), roles=("trainers",) * 2)
    with simulating(1, spec) as cluster:
        cluster.trains(0)
        (rank,) = cluster.ranks(0)
        monkeypatch.setattr(SlurmClient, "is_ending", lambda self, job_id: job_ends)
        cluster.signal(signal.SIGTERM, receiver, host="node0")
        cluster.until(lambda: not rank.alive, within=120)
        assert ("stop_actors" in commands) is in_order
