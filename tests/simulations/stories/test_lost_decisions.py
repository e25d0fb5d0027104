"""A controller dies with decisions that have not reached the event log or the agents, on the virtual cluster."""

import signal

import pytest

from slurm_ft.core.events import Kind
from tests.simulations.virtual.cluster import training
from tests.simulations.virtual.kernel import this_process
from tests.simulations.virtual.network import Server

SEEDS = pytest.mark.parametrize("seed", range(3))


def die_instead_of_sending(monkeypatch, cluster, command):
    """The first controller that has logged its decision to send `command` dies before any agent gets it."""
    victims = []

    def send(server, peer, message, original=Server.send):
        if message["type"] == command and not victims:
            victims.append(this_process())
            cluster.kernel.after(0.5, lambda: victims[0].signal(signal.SIGKILL))  # the log is written by then
        if this_process() not in victims:
            original(server, peer, message)

    monkeypatch.setattr(Server, "send", send)


@SEEDS
def test_next_controller_finishes_clearing_ranks(monkeypatch, seed):
    with training(seed, 2, hosts=1 + seed % 2) as cluster:
        die_instead_of_sending(monkeypatch, cluster, "clear")
        cluster.signal(signal.SIGKILL, "rank", host="node0")
        cluster.trains(0, attempt=2)
        assert cluster.finish() == 0
        assert cluster.events(Kind.CLEARING)[0].t < cluster.adopted().t
        restarts = [event for event in cluster.events(Kind.RANKS_STARTED) if event.data["attempt"] > 1]
        assert [(event.replica, event.data["rung"]) for event in restarts] == [(0, "in place")]


@SEEDS
def test_next_controller_finishes_a_stop_without_waiting_for_a_timeout(monkeypatch, seed):
    with training(seed, 2, hosts=1 + seed % 2) as cluster:
        die_instead_of_sending(monkeypatch, cluster, "shutdown")
        cluster.signal(signal.SIGTERM, "head")
        assert cluster.ended() == 143
        ending = cluster.events(Kind.STEP_ENDING)[0]
        assert ending.t < cluster.events(Kind.CONTROLLER_STARTED, adopted=True)[0].t
        assert cluster.events(Kind.RUN_ENDED)[0].t - ending.t < 5.0


def lose_two_restarts(cluster):
    """Replica 0 restarts twice while the disk is full. Then the controller dies, and the replica's rank once more."""
    cluster.fill_disk(600.0)
    cluster.wait(3.0)
    for _ in range(2):
        cluster.signal(signal.SIGKILL, "rank", host="node0")
        cluster.wait(15.0)
        assert cluster.ranks(0)
    assert cluster.attempts() == [1, 1]
    cluster.signal(signal.SIGKILL, "controller")
    cluster.signal(signal.SIGKILL, "rank", host="node0")


@SEEDS
def test_replica_recovers_after_unlogged_restarts(seed):
    with training(seed, 2, hosts=1 + seed % 2) as cluster:
        peers = cluster.ranks(1)
        lose_two_restarts(cluster)
        cluster.trains(0, attempt=4, within=90.0)
        assert cluster.ranks(1) == peers
        assert cluster.finish() == 0
