"""The restart policy through bad GPUs, lost racks, partitions and storage outages, on the virtual cluster.

A node is blamed before the program, an outage is waited out at no cost, and a node that returns soon keeps its ranks.
"""

import contextlib
import functools
import os

import pytest

from slurm_ft import env
from slurm_ft.core.events import Kind
from slurm_ft.core.state import RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.run_folder.event_log import read
from tests.simulations.stories.restarts import BUG, ECC, traceback
from tests.simulations.virtual import programs
from tests.simulations.virtual.cluster import running
from tests.simulations.virtual.kernel import sleep

ERRORS = {
    "gpu": ECC,
    "unknown gpu": "RuntimeError: CUBLAS_STATUS_EXECUTION_FAILED",
    "storage": "OSError: [Errno 116] Stale file handle",
    "bug": BUG,
}
TRANSIENT = ("gpu", "unknown gpu", "rack", "storage", "blip", "switch", "head")
ONE = {"replicas": 1, "hosts": 4, "spares": 1}
MANY = {"replicas": 4, "hosts": 1, "spares": 0, "min_replicas": 3}
PAIRS = {"replicas": 3, "hosts": 2, "spares": 2, "min_replicas": 2}
OUTAGE_TIMEOUT = 150.0
RECOVERY_SECONDS = 100.0


class Program(programs.Training):
    """Its ranks raise the error of their node, and wait while a node of their replica is unreachable."""

    def __init__(self, cluster):
        super().__init__()
        self._cluster = cluster
        self.errors = {}  # by node

    def rank(self, process):
        cluster = self._cluster
        commits = self.commits[process.pid] = []
        sleep(cluster.rng.uniform(*programs.IMPORT_SECONDS))
        hosts = cluster.events(Kind.STEP_LAUNCHED, int(os.environ[env.REPLICA]))[-1].data["hosts"]
        agent = programs.connect_to_agent()
        while not self.finished:
            sleep(programs.STEP_SECONDS - cluster.kernel.now % programs.STEP_SECONDS)
            if error := self.errors.get(process.host):
                process.write(traceback(error))
                return 1
            if not all(cluster.network.is_up(host) and host not in self.errors for host in hosts):
                continue
            step = int(cluster.kernel.now / programs.STEP_SECONDS)
            agent.send("progress", step=step)
            if cluster.spec.replicas > 1:
                agent.send("quorum", step=step, quorum_id=1)
                agent.send("commit", committed=True, step=step, quorum_id=1)
                commits.append(step)
        return 0


@contextlib.contextmanager
def training(shape, seed=1):
    with running(seed, **shape, outage_timeout=OUTAGE_TIMEOUT) as cluster:
        cluster.training = Program(cluster)
        for replica in range(cluster.spec.replicas):
            cluster.trains(replica)
        cluster.wait(cluster.rng.uniform(2.0, 6.0))
        yield cluster


def state_of(cluster):
    return functools.reduce(observe, read(cluster.paths.events), RunState())


def survive(cluster, fault):
    """Injects a fault that ends, or that the spares can make up for, and checks the recovery."""
    rng = cluster.rng
    errors = cluster.training.errors
    state = state_of(cluster)
    nodes = [host for replica in state.replicas for host in replica.hosts]
    head = cluster.heads()[-1]
    others = [host for host in nodes if host != head]  # agents that lose their head fence their ranks
    began = cluster.now
    if "gpu" in fault and state.spares:
        errors[rng.choice(nodes)] = ERRORS[fault]
    elif fault == "rack":
        for host in rng.sample(nodes, min(len(state.spares), len(nodes) // 2)):
            cluster.kill_node(host)
    elif fault == "storage":
        healthy = set(cluster.hosts) - errors.keys()
        errors |= dict.fromkeys(healthy, ERRORS[fault])
        cluster.wait(45.0)
        for host in healthy:
            del errors[host]
    elif fault == "blip":
        partition(cluster, rng.sample(others, rng.randint(1, len(others))), rng.uniform(5.0, 15.0))
    elif fault == "switch":
        partition(cluster, rng.sample(others, rng.randint(1, len(others))), 60.0)
    elif fault == "head":
        partition(cluster, [head], 18.0)
    wait_until_all_train(cluster)

    assert not cluster.events(Kind.STOP_REQUESTED)
    assert state_of(cluster).bad_hosts <= errors.keys() | cluster.network.dead, "healthy nodes are blamed"
    restarts = [event for event in cluster.events(Kind.RANKS_STARTED) if event.t > began]
    if fault == "storage":
        assert restarts and all(event.data.get("free") for event in restarts), "an outage costs budget"
    if fault in ("blip", "switch") and not state.spares:
        assert not restarts, "a replica loses its ranks, although there is no spare"


def partition(cluster, hosts, seconds):
    for host in hosts:
        cluster.cut(host)
    cluster.wait(seconds)
    for host in hosts:
        cluster.heal(host)


def wait_until_all_train(cluster):
    def all_train():
        unusable = cluster.training.errors.keys() | cluster.network.dead
        replicas = state_of(cluster).replicas
        return all(each.state is State.TRAINING and unusable.isdisjoint(each.hosts) for each in replicas)

    deadline = cluster.now + RECOVERY_SECONDS
    cluster.wait(10.0)  # until the controller has seen the fault or its end
    while not all_train():
        assert cluster.now < deadline and not cluster.events(Kind.RUN_ENDED), "the run has not recovered"
        cluster.wait(5.0)


@pytest.mark.parametrize(
    ("shape", "faults"),
    [
        (ONE, ["gpu", "blip"]),
        (ONE, ["unknown gpu", "switch"]),
        (ONE, ["storage", "rack", "head"]),
        (MANY, ["blip", "blip", "storage"]),
        (MANY, ["switch", "head"]),
        (PAIRS, ["unknown gpu", "gpu"]),
        (PAIRS, ["rack", "storage"]),
    ],
    ids=lambda value: "+".join(value) if isinstance(value, list) else f"{value['replicas']}x{value['hosts']}",
)
def test_run_survives(shape, faults):
    with training(shape) as cluster:
        for fault in faults:
            survive(cluster, fault)
        assert cluster.finish() == 0


@pytest.mark.long
@pytest.mark.parametrize(("seed", "shape"), [(0, ONE), (1, MANY), (2, PAIRS)], ids=["1x4", "4x1", "3x2"])
def test_run_survives_random_outages(seed, shape):
    with training(shape, seed) as cluster:
        for fault in cluster.rng.choices(TRANSIENT, k=3):
            survive(cluster, fault)
        assert cluster.finish() == 0


@pytest.mark.parametrize("shape", [ONE, PAIRS], ids=["1x4", "3x2"])
def test_bug_ends_the_run_quickly(shape):
    with training(shape) as cluster:
        cluster.training.errors = dict.fromkeys(cluster.hosts, ERRORS["bug"])
        assert cluster.ended(within=180.0) == 93


@pytest.mark.parametrize(
    ("fault", "shape", "code"),
    [("storage", ONE, 1), ("storage", MANY, 1), ("switch", MANY, 75)],
    ids=["storage-1x4", "storage-4x1", "switch-4x1"],
)
def test_endless_outage_ends_the_run_only_after_the_timeout(fault, shape, code):
    with training(shape) as cluster:
        began = cluster.now
        if fault == "storage":
            cluster.training.errors = dict.fromkeys(cluster.hosts, ERRORS[fault])
        else:
            cluster.cut("node2")
            cluster.cut("node3")
        assert cluster.ended(within=3 * OUTAGE_TIMEOUT) == code
        giving_up = cluster.events(Kind.STOP_REQUESTED) + cluster.events(Kind.STEP_ENDING, then="FAILED")
        giving_up += cluster.events(Kind.RUN_ENDED)
        assert min(event.t for event in giving_up) - began >= OUTAGE_TIMEOUT - 3
