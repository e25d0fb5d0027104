"""Random schedules of faults on the virtual cluster. The invariants are in tests/simulations/virtual/invariants.py."""

import os
import signal
from functools import partial

import pytest

from slurm_ft.core.events import Kind
from tests.simulations.virtual.cluster import HEAD, training

FAULTS = ("rank", "agent", "controller", "pause head", "cut", "cut head", "kill node", "kill head node", "slurmctld")
BURST_FAULTS = ("rank", "rank", "agent", "hang", "cut", "kill node", "controller", "disk", "slurmctld")
LONGEST_FAULT = 40.0


def inject(cluster, fault, hosts):
    """Injects a fault that the run can survive, on the head or one of these nodes, and schedules its end."""
    rng = cluster.rng
    later = partial(cluster.kernel.after, rng.uniform(1.0, LONGEST_FAULT))
    host = cluster.heads()[-1] if "head" in fault else rng.choice(hosts)
    if fault in ("rank", "agent"):
        cluster.signal(signal.SIGKILL, fault, host=host)
    elif fault == "controller":
        cluster.signal(signal.SIGKILL, fault)
    elif fault == "pause head":
        cluster.signal(signal.SIGSTOP, *HEAD, host=host)
        later(partial(cluster.signal, signal.SIGCONT, *HEAD, host=host))
    elif fault == "hang":  # of all ranks, because virtual ones do not wait for each other
        for each in hosts:
            cluster.signal(signal.SIGSTOP, "rank", host=each)
    elif fault == "disk":
        cluster.fill_disk(rng.uniform(5.0, LONGEST_FAULT))
        later(partial(cluster.signal, signal.SIGKILL, "controller"))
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
            inject(cluster, fault, cluster.hosts)
            cluster.wait(cluster.rng.choice([0.1, 3.0, 15.0]) * cluster.rng.random())
        cluster.wait(cluster.rng.uniform(0.0, LONGEST_FAULT))
        assert cluster.finish(within=400.0) == 0


@pytest.mark.parametrize("seed", range(6, 12))
def test_burst_of_faults_restarts_only_its_replica(seed):
    hosts = 1 + seed % 2
    with training(seed, 2, hosts, spares=seed % 3, hang_after=20.0) as cluster:
        bystanders = cluster.ranks(0)
        victims = [rank.host for rank in cluster.ranks(1)]
        pace = cluster.rng.choice([0.0, 1.0, 10.0])
        for fault in cluster.rng.choices(BURST_FAULTS, k=3):
            inject(cluster, fault, victims)
            cluster.wait(pace * cluster.rng.random())
        cluster.wait(LONGEST_FAULT)
        calm = cluster.now
        cluster.until(lambda: any(commit.t > calm for commit in cluster.events(Kind.COMMIT, 1)), within=200.0)
        assert cluster.ranks(0) == bystanders
        assert cluster.finish() == 0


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
