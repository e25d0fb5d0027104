"""Faults while three unconnected replicas are relaunched as one, on the virtual cluster."""

import contextlib
import signal

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.relaunch import Origin
from tests.simulations.virtual.cluster import HEAD, running

DELAYS = (0.0, 0.05, 0.3, 1.0, 2.5)
"""Seconds after the decision: from the end of the old job steps to the start of the new one."""


@contextlib.contextmanager
def relaunching(delay):
    with running(DELAYS.index(delay), 3, spares=1, layout=Origin.MIN_REPLICAS, min_replicas=2) as cluster:
        while not cluster.events(Kind.LAYOUT):
            assert cluster.kernel.now < 60.0
            cluster.wait(0.01)
        # With some seeds, the new ranks would be training before the longest delay is over.
        deadline = cluster.kernel.now + delay
        while cluster.kernel.now < deadline and not cluster.events(Kind.RANKS_STARTED, ranks=3):
            cluster.wait(0.01)
        yield cluster


def assert_trains_as_one(cluster):
    cluster.until(lambda: cluster.events(Kind.PROGRESSED), within=300.0)
    assert [rank.environ["WORLD_SIZE"] for rank in cluster.ranks()] == ["3"] * 3
    assert cluster.finish() == 0
    assert [len(event.data["replicas"]) for event in cluster.events(Kind.RUN_STARTED)] == [3, 1]


@pytest.mark.parametrize("delay", DELAYS)
def test_next_controller_finishes_the_relaunch(delay):
    with relaunching(delay) as cluster:
        cluster.signal(signal.SIGKILL, "controller")
        assert_trains_as_one(cluster)


@pytest.mark.parametrize("delay", DELAYS)
def test_relaunch_survives_a_paused_head(delay):
    with relaunching(delay) as cluster:
        cluster.signal(signal.SIGSTOP, *HEAD)
        cluster.wait(60.0)
        cluster.signal(signal.SIGCONT, host="node0")
        assert_trains_as_one(cluster)


@pytest.mark.parametrize("delay", DELAYS)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR2], ids=["stop", "time limit"])
def test_signal_is_not_lost(delay, number):
    with relaunching(delay) as cluster:
        cluster.signal(number, "head")
        assert cluster.ended() != 0
        assert cluster.events(Kind.STOP_REQUESTED)
        assert not cluster.events(Kind.PROGRESSED)
