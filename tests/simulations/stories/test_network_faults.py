"""Lasting network faults within a replica, on the virtual cluster."""

import contextlib
import math
import os
import signal

import pytest

from slurm_ft import env
from slurm_ft.controller.detect import network_test
from slurm_ft.core import link_blame
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import StartupActivity
from slurm_ft.head import exclusion
from tests.simulations.virtual import programs
from tests.simulations.virtual.cluster import running
from tests.simulations.virtual.kernel import sleep

TIMEOUT = "RuntimeError: Timed out waiting 20000ms for recv operation to complete"
NO_CONNECTION = "RuntimeError: Gloo connectFullMesh failed with [gloo/transport/tcp/pair.cc:152] timed out connecting"
REFUSED = "RuntimeError: Gloo connectFullMesh failed with [gloo/transport/tcp/pair.cc:152] No route to host"
DOWNLOAD = "urllib.error.URLError: <urlopen error [Errno 113] No route to host>"
HANG = ""
OUTAGE = 30.0
PATIENCE = 200.0


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(network_test, "PAIR_TIMEOUT", 3.0)
    monkeypatch.setattr(link_blame, "RETRY_DELAYS", {0: 0.0, 1: 0.0, 2: 0.0})
    monkeypatch.setattr(StartupActivity, "idle_seconds", lambda *_: math.inf)  # virtual agents cannot measure it


class Collectives(programs.Training):
    """The ranks of a replica with a dead link raise `error`, in any order, or hang."""

    def __init__(self, cluster, error):
        super().__init__()
        self._cluster = cluster
        self._error = error
        self.always_fails = False

    def rank(self, process):
        cluster = self._cluster
        sleep(1.0)
        hosts = cluster.events(Kind.STEP_LAUNCHED, int(os.environ[env.REPLICA]))[-1].data["hosts"]
        agent = programs.connect_to_agent()
        while not self.always_fails and not any(cluster.network.dead_links[host] for host in hosts):
            if self.finished:
                return 0
            agent.send("progress", step=int(cluster.kernel.now / programs.STEP_SECONDS))
            sleep(programs.STEP_SECONDS)
        sleep(cluster.rng.uniform(2.0, 3.0) if self._error else 1e6)
        process.write(f'Traceback (most recent call last):\n  File "train.py", line 7, in main\n{self._error}')
        return 1


@contextlib.contextmanager
def broken(dead, error=TIMEOUT, replicas=1, hosts=3, spares=0, has_trained=True, outage=OUTAGE):
    with running(1, replicas, hosts, spares, outage_timeout=outage, hang_after=3.0, startup_timeout=8.0) as cluster:
        cluster.training = Collectives(cluster, error)
        for replica in range(replicas if has_trained else 0):
            cluster.trains(replica)
        cluster.network.dead_links.update(dead.split())
        yield cluster


def blamed(cluster):
    return {host for event in cluster.events(Kind.NETWORK_TESTED) for host in event.data.get("hosts", ())}


def last_message(cluster):
    return cluster.events(Kind.RUN_ENDED)[0].data["why"]


def wait_until_test_runs(cluster):
    cluster.until(lambda: cluster.events(Kind.AGENT_CLEARED, attempt=1), PATIENCE)
    cluster.wait(3.0)
    assert not cluster.events(Kind.NETWORK_TESTED)


@pytest.mark.parametrize(
    ("hosts", "bad", "error", "failures"),
    [(3, "node0", TIMEOUT, 1), (2, "node1", NO_CONNECTION, 1), (3, "node2", HANG, 1), (3, "node1", REFUSED, 2)],
)
def test_spare_replaces_the_node_after_one_slow_failure_or_two_quick_ones(hosts, bad, error, failures):
    with broken(bad, error, hosts=hosts, spares=1) as cluster:
        cluster.trains(0, attempt=failures + 1, within=PATIENCE)
        assert [event.data["bad"] for event in cluster.events(Kind.HOST_REPLACED)] == [bad]
        assert cluster.finish() == 0


@pytest.mark.parametrize(("dead", "spares"), [("node1", 0), ("node1 node3", 1)])
def test_next_job_avoids_the_node_if_no_spare_works(dead, spares):
    with broken(dead, spares=spares) as cluster:
        assert cluster.ended(PATIENCE) == 75
        assert last_message(cluster) in [f"{host} failed, and no spare node is left" for host in dead.split()]
        assert not cluster.events(Kind.PARKED)
        assert sorted(exclusion._unwanted(exclusion.last_state(cluster.paths))) == dead.split()


def test_other_replicas_train_on_and_only_a_repaired_node_gets_ranks():
    with broken("node4", replicas=2) as cluster:
        cluster.until(lambda: len(cluster.events(Kind.PARKED)) == 2, PATIENCE)
        cluster.network.dead_links.clear()
        cluster.trains(1, attempt=2, within=PATIENCE)
        assert (blamed(cluster), cluster.attempts()) == ({"node4"}, [1, 2])
        assert cluster.finish() == 0
        state = exclusion.last_state(cluster.paths)
        assert not state.bad_hosts
        assert len(state.replicas[1].restarts) == 1


@pytest.mark.parametrize("error", [TIMEOUT, NO_CONNECTION, HANG])
def test_unclear_fault_is_waited_for_and_then_requeued(error):
    with broken("node1", error, hosts=2) as cluster:
        began = cluster.now
        assert cluster.ended(PATIENCE) == 75
        assert cluster.now - began > OUTAGE
        first_failure = cluster.events(Kind.RANK_FAILED, attempt=1)[0]
        assert cluster.events(Kind.NETWORK_TESTED)[-2:][0].t - first_failure.t < OUTAGE
        assert not blamed(cluster)
        assert "among node0, node1" in last_message(cluster)


@pytest.mark.parametrize(("restarts", "code"), [("0", 1), ("1", 75)])
def test_only_a_requeued_job_is_known_to_have_working_settings(restarts, code):
    with broken("node1", hosts=2, outage=5.0) as cluster:
        assert cluster.ended(PATIENCE) == 75
        cluster.resubmit()
        cluster.batch_script.environ["SLURM_RESTART_COUNT"] = restarts
        assert cluster.ended(PATIENCE) == code


def test_same_fault_is_not_requeued_for_ever():
    with broken("node1", hosts=2, outage=5.0) as cluster:
        cluster.slurm.job.may_requeue = True
        for restarts in "12":
            cluster.ended(PATIENCE)
            assert cluster.slurm.state == "REQUEUED"
            cluster.resubmit()
            cluster.batch_script.environ["SLURM_RESTART_COUNT"] = restarts
        cluster.ended(PATIENCE)
        assert cluster.slurm.state == "FAILED"


def test_fabric_that_comes_back_costs_no_node():
    with broken("node0 node1 node2", HANG, hosts=2, spares=1, outage=PATIENCE) as cluster:
        cluster.until(lambda: len(cluster.events(Kind.NETWORK_TESTED, all_fail=True)) == 3, PATIENCE)
        cluster.until(lambda: cluster.attempts() == [5])
        cluster.wait(4.0)  # it is stuck by now
        cluster.network.dead_links.clear()
        cluster.trains(0, attempt=6, within=PATIENCE)
        assert not cluster.events(Kind.HOST_REPLACED)
        assert cluster.finish() == 0


@pytest.mark.parametrize(("error", "code"), [(TIMEOUT, 1), (NO_CONNECTION, 93)])
def test_wrong_setting_ends_the_job(error, code):
    with broken("node0 node1", error, hosts=2, has_trained=False) as cluster:
        assert cluster.ended(PATIENCE) == code
        assert cluster.attempts() == [3]


@pytest.mark.parametrize(("hosts", "error", "code"), [(2, DOWNLOAD, 1), (1, TIMEOUT, 1), (2, HANG, 93)])
def test_own_failure_of_the_program_ends_the_job(hosts, error, code):
    with broken("", error, hosts=hosts, outage=5.0) as cluster:
        cluster.training.always_fails = True
        assert cluster.ended(PATIENCE) == code
        assert bool(cluster.events(Kind.NETWORK_TESTED)) == (error == HANG)


def test_nobody_is_blamed_if_slurm_fails_during_the_test():
    with broken("node2") as cluster:
        wait_until_test_runs(cluster)
        cluster.stop_slurmctld()
        cluster.until(lambda: cluster.attempts() == [2], PATIENCE)
        assert not blamed(cluster)


def test_new_controller_repeats_an_interrupted_test():
    with broken("node1", spares=1) as cluster:
        wait_until_test_runs(cluster)
        cluster.signal(signal.SIGKILL, "controller")
        cluster.trains(0, attempt=2, within=PATIENCE)
        assert blamed(cluster) == {"node1"}


def test_stop_does_not_wait_for_the_test(monkeypatch):
    monkeypatch.setattr(network_test, "PAIR_TIMEOUT", PATIENCE)
    with broken("node1") as cluster:
        wait_until_test_runs(cluster)
        cluster.paths.stop.touch()
        assert cluster.ended() == 143
        assert not blamed(cluster)
