"""Faults that are found by a timeout, with the real head, controller and agents on the virtual cluster."""

import signal

import pytest

from slurm_ft.control import commands as control
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Budget
from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.util.files import write_json
from tests.simulations.virtual.cluster import running, training
from tests.simulations.virtual.kernel import sleep


def test_controller_lighthouse_and_agent_faults_do_not_affect_other_ranks():
    with training(1, 2, hosts=2) as cluster:
        peers = cluster.ranks(0)
        cluster.signal(signal.SIGKILL, "controller", "lighthouse")
        assert cluster.adopted().epoch == 1
        cluster.signal(signal.SIGKILL, "agent", host="node3")
        cluster.trains(1, attempt=2)
        assert cluster.ranks(0) == peers
        assert len(cluster.kernel.living("lighthouse")) == 1
        assert cluster.finish() == 0
        assert cluster.attempts() == [1, 2]
        assert cluster.heads() == ["node0"]


def test_frozen_node_is_replaced_by_a_spare():
    with training(2, 2, spares=1) as cluster:
        frozen = cluster.kernel.living(host="node1")
        cluster.signal(signal.SIGSTOP, host="node1")
        frozen_at = cluster.now
        cluster.trains(1, attempt=2)
        (lost,) = cluster.events(Kind.AGENT_LOST, 1)
        assert "no heartbeat" in lost.data["what"]
        assert lost.t - frozen_at == pytest.approx(cluster.spec.policy.agent_timeout, abs=1.5)
        assert cluster.events(Kind.HOST_REPLACED, 1, bad="node1", spare="node2")
        assert not any(process.alive for process in frozen)
        assert cluster.finish() == 0
        assert cluster.attempts() == [1, 2]


def test_frozen_node_is_used_again_if_there_is_no_spare():
    with training(3, 2) as cluster:
        frozen = cluster.kernel.living("agent", "rank", host="node1")  # a deputy there has a job step of its own
        cluster.signal(signal.SIGSTOP, host="node1")
        cluster.trains(1, attempt=2)
        assert "no heartbeat" in cluster.events(Kind.AGENT_LOST, 1)[0].data["what"]
        assert not any(process.alive for process in frozen)
        assert cluster.finish() == 0
        assert cluster.attempts() == [1, 2]


def test_isolated_node_is_replaced_and_returns_as_a_spare():
    with training(4, 3, spares=1) as cluster:
        (stale,) = cluster.ranks(2)
        cluster.cut("node2")
        cluster.trains(2, attempt=2)
        (lost,) = cluster.events(Kind.AGENT_LOST, 2)
        assert lost.data["what"].startswith("node2 has been unreachable")
        assert cluster.events(Kind.HOST_REPLACED, 2, bad="node2", spare="node3")
        assert stale.alive
        cluster.heal("node2")
        cluster.until(lambda: not stale.alive and cluster.events(Kind.HOST_RETURNED, host="node2"))
        assert cluster.finish() == 0
        assert not [commit for commit in cluster.events(Kind.COMMIT, 2, attempt=1) if commit.t > lost.t]
        assert not cluster.events(Kind.RANK_FAILED)
        assert cluster.attempts() == [1, 1, 2]


def test_hung_rank_is_restarted_after_the_timeout():
    with training(5, 2, hang_after=45.0) as cluster:
        cluster.wait(6.0)
        cluster.signal(signal.SIGSTOP, "rank", host="node1")
        hung_at = cluster.now
        cluster.trains(1, attempt=2)
        (failure,) = cluster.events(Kind.RANK_FAILED, 1, hung=True)
        assert "hang: no progress for" in failure.data["what"]
        assert failure.t - hung_at == pytest.approx(45.0, abs=3.0)
        assert cluster.finish() == 0
        assert cluster.attempts() == [1, 2]


def test_slurmctld_outage_delays_only_new_job_steps():
    with training(6, 3, step=Budget(1, 1800.0)) as cluster:
        cluster.stop_slurmctld()
        cluster.signal(signal.SIGKILL, "rank", host="node1")
        cluster.trains(1, attempt=2)
        cluster.signal(signal.SIGKILL, "agent", host="node2")
        cluster.until(lambda: len(cluster.events(Kind.STEP_EXITED, 2, unanswered=True)) == 2)
        cluster.until(lambda: "the scheduler does not respond; retrying" in cluster.paths.state.read_text())
        cluster.start_slurmctld()
        cluster.trains(2, attempt=2)
        assert cluster.finish() == 0
        assert cluster.attempts() == [1, 2, 2]
        assert len(cluster.events(Kind.STEP_LAUNCHED, 0)) == len(cluster.events(Kind.STEP_LAUNCHED, 1)) == 1


def test_launch_failures_do_not_count_as_program_failures():
    clients = []

    def hangs_then_fails(client):
        if client.option("replica") != "1":
            return None
        clients.append(client)
        if len(clients) == 1:
            sleep(1000.0)
        return EXIT_LAUNCH if len(clients) == 2 else None

    with running(7, 2, launch_timeout=20.0) as cluster:
        cluster.slurm.srun_fault = hangs_then_fails
        cluster.trains(1)
        assert len(clients) == 3
        assert "agents did not connect within 20 s" in cluster.events(Kind.STEP_ENDING, 1)[0].data["why"]
        assert "srun exited with code 97" in cluster.events(Kind.STEP_EXITED, 1)[1].data["what"]
        assert cluster.finish() == 0
        assert not cluster.events(Kind.RANK_FAILED)
        assert [event.data["attempt"] for event in cluster.events(Kind.RANKS_STARTED)] == [1, 1]


@pytest.mark.parametrize(("kind", "problem"), [("disk-full", "cannot be written"), ("slow-fs", "is not responding")])
def test_unwritable_event_log_loses_no_event_and_stops_no_rank(kind, problem):
    with training(8, 2) as cluster:
        request = control.injection_request(None, 0, kind, seconds=15.0)
        write_json(control.request_path(cluster.paths, request), request)
        cluster.wait(20.0)
        notes = " ".join(str(event.data) for event in cluster.events(Kind.NOTE))
        assert problem in notes and "events waited in memory" in notes
        assert cluster.finish() == 0
        assert cluster.attempts() == [1, 1]
        assert cluster.heads() == ["node0"]
