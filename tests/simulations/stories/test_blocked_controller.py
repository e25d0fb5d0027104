"""A controller that stands still, as in a call to a stalled file system."""

import itertools
import signal

import pytest

from slurm_ft.controller.steps import Steps
from slurm_ft.controller.stopping import Stopper
from slurm_ft.core.events import Kind
from slurm_ft.head.head import Head
from slurm_ft.observe.ledger import ledger_of
from tests.simulations.virtual.cluster import running, training
from tests.simulations.virtual.kernel import sleep

NO_ELECTION = {"head_timeout": 200.0, "orphan_timeout": 1000.0}
"""While storage stalls for all nodes, no agent can claim the lease."""
BLOCKED_SECONDS = 150.0
"""Longer than any timeout of an agent or a job step."""


def block(cluster):
    cluster.signal(signal.SIGSTOP, "controller")
    cluster.wait(BLOCKED_SECONDS)
    cluster.signal(signal.SIGCONT, "controller")


def block_before(monkeypatch, owner, method, calls=1, seconds=BLOCKED_SECONDS):
    """Blocks the caller once, at this number of calls."""
    original = getattr(owner, method)
    count = itertools.count(1)

    def blocking(*arguments, **options):
        if next(count) == calls:
            sleep(seconds)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, method, blocking)


def assert_no_node_was_blamed(cluster):
    assert not cluster.events(Kind.AGENT_LOST) + cluster.events(Kind.AGENT_UNREACHABLE)
    assert not cluster.events(Kind.STEP_ENDING)


def test_blocked_during_training():
    with training(1, 2, 2, spares=1, **NO_ELECTION) as cluster:
        block(cluster)
        cluster.wait(20.0)
        assert_no_node_was_blamed(cluster)
        assert cluster.attempts() == [1, 1]


@pytest.mark.parametrize("seed", range(2))
def test_blocked_while_the_agents_connect(seed):
    """Each agent tries again at a random time after the block."""
    with running(seed, 1, 4, spares=1, **NO_ELECTION) as cluster:
        while not cluster.events(Kind.STEP_LAUNCHED):
            cluster.wait(0.01)
        block(cluster)
        cluster.trains(0)
        assert_no_node_was_blamed(cluster)


def test_blocked_while_the_agents_stop_their_ranks():
    with training(3, 1, 2, spares=1, **NO_ELECTION) as cluster:
        cluster.signal(signal.SIGSTOP, "rank", host="node0")
        cluster.signal(signal.SIGKILL, "rank", host="node1")
        cluster.until(lambda: cluster.events(Kind.CLEARING))
        block(cluster)
        cluster.trains(0, attempt=2)
        assert_no_node_was_blamed(cluster)


def test_blocked_in_the_launch_of_another_replica(monkeypatch):
    block_before(monkeypatch, Steps, "launch", calls=2)
    with running(4, 2, spares=1, **NO_ELECTION) as cluster:
        cluster.trains(0, within=2 * BLOCKED_SECONDS)
        assert_no_node_was_blamed(cluster)


def test_blocked_just_after_adopting_the_job_steps(monkeypatch):
    with training(5, 1, 2, spares=1, **NO_ELECTION) as cluster:
        block_before(monkeypatch, Stopper, "install_signal_handlers")
        cluster.signal(signal.SIGKILL, "controller")
        cluster.signal(signal.SIGSTOP, "agent", host="node1")  # it waits for the same storage
        cluster.until(lambda: cluster.events(Kind.CONTROLLER_STARTED, adopted=True))
        cluster.wait(BLOCKED_SECONDS + 1.0)
        cluster.signal(signal.SIGCONT, "agent", host="node1")
        cluster.adopted()
        assert_no_node_was_blamed(cluster)


def test_spare_replaces_the_dead_head_and_not_a_successor_that_was_blocked(monkeypatch):
    with training(6, 1, 3, spares=1) as cluster:
        block_before(monkeypatch, Head, "_start_controller", seconds=90.0)
        failed_at = cluster.now
        cluster.kill_node("node0")
        cluster.trains(0, attempt=2, within=200.0)
        assert cluster.events(Kind.HEAD_STARTED)[-1].epoch == 3
        assert [event.data["host"] for event in cluster.events(Kind.AGENT_LOST)] == ["node0"]
        assert [event.data["bad"] for event in cluster.events(Kind.HOST_REPLACED)] == ["node0"]
        ledger = ledger_of(cluster.paths)
        assert abs(ledger.incidents.latest[0].failed - failed_at) < 2.0
