"""Random schedules of faults on the virtual cluster. The invariants are in tests/simulations/virtual/invariants.py."""

import os
import signal
from functools import partial

import pytest

from tests.simulations.virtual.cluster import HEAD, training

FAULTS = ("rank", "agent", "controller", "pause head", "cut", "cut head", "kill node", "kill head node", "slurmctld")
LONGEST_FAULT = 40.0


def inject(cluster, fault):
    """Injects a fault that the run can survive, and schedules its end."""
    rng = cluster.rng
    later = partial(cluster.kernel.after, rng.uniform(1.0, LONGEST_FAULT))
    host = cluster.heads()[-1] if "head" in fault else rng.choice(cluster.hosts)
    if fault in ("rank", "agent"):
        cluster.signal(signal.SIGKILL, fault, host=host)
    elif fault == "controller":
        cluster.signal(signal.SIGKILL, fault)
    elif fault == "pause head":
        cluster.signal(signal.SIGSTOP, *HEAD, host=host)
        later(partial(cluster.signal, signal.SIGCONT, *HEAD, host=host))
    elif fault == "slurmctld":
        cluster.stop_slurmctld()
        later(cluster.start_slurmctld)
    elif fault.startswith("cut"):
        cluster.cut(host)
        later(partial(cluster.heal, host))
    elif len(cluster.network.dead) < cluster.spec.spares:
        cluster.kill_node(host)


@pytest.mark.parametrize(
    ("seed", "replicas", "hosts", "spares"), [(1, 4, 1, 1), (2, 3, 2, 2), (3, 3, 1, 0), (4, 2, 2, 2)]
)
def test_run_survives_random_faults(seed, replicas, hosts, spares):
    with training(seed, replicas, hosts, spares) as cluster:
        for fault in cluster.rng.sample(FAULTS, 6):
            inject(cluster, fault)
            cluster.wait(cluster.rng.choice([0.1, 3.0, 15.0]) * cluster.rng.random())
        cluster.wait(cluster.rng.uniform(0.0, LONGEST_FAULT))
        assert cluster.finish(within=400.0) == 0


def test_seed_determines_the_whole_story():
    def story(seed):
        with training(seed, 2) as cluster:
            cluster.signal(signal.SIGKILL, "controller", "rank")
            cluster.adopted()
            assert cluster.finish() == 0
            return cluster.story()

    first = story(1)
    assert story(1) == first
    assert story(2) != first


def test_story_closes_its_own_descriptors_and_no_others():
    """A thread that an earlier test has left behind can open a pipe during a story."""
    with training(1, 1) as cluster:
        own = int(cluster.kernel.living("controller")[0].option("result-fd"))
        os.fstat(own)
        reader, writer = os.pipe()
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(own)
    os.write(writer, b"open")
    assert os.read(reader, 4) == b"open"
    os.close(reader)
    os.close(writer)
