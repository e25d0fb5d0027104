"""The node records of real event logs, from the virtual cluster."""

import signal

import pytest

from slurm_ft.core.events import Kind
from tests.simulations.stories.node_failures import failures
from tests.simulations.virtual.cluster import HEAD, training


@pytest.mark.parametrize(("hosts", "node"), [(1, "node0"), (2, "node0"), (2, "node3")])
def test_dead_node_is_blamed_once_even_if_it_was_the_head(hosts, node):
    with training(1, 2, hosts, spares=1) as cluster:
        cluster.kill_node(node)
        cluster.trains(cluster.hosts.index(node) // hosts, attempt=2)
        assert cluster.finish() == 0
        assert failures(cluster) == [(node, "node_lost", 1)]


def test_dead_node_without_a_spare_is_blamed_once_for_all_launches():
    with training(1, 2, 2) as cluster:
        cluster.kill_node("node3")
        cluster.until(lambda: cluster.events(Kind.PARKED), within=600.0)
        cluster.finish()
        assert failures(cluster) == [("node3", "node_lost", 1)]


def test_killed_processes_blame_no_node():
    with training(2, 2) as cluster:
        cluster.signal(signal.SIGSTOP, *HEAD)
        cluster.adopted()
        cluster.signal(signal.SIGKILL, "agent", host="node0")
        cluster.trains(0, attempt=2)
        assert cluster.finish() == 0
        assert failures(cluster) == [("", "crash", 1)]


def test_sigterm_to_the_whole_job_is_no_failure():
    with training(3, 2, 2) as cluster:
        cluster.signal(signal.SIGTERM, "head", "controller", "agent", "rank")
        cluster.until(lambda: cluster.events(Kind.RUN_ENDED), within=200.0)
        assert failures(cluster) == []
