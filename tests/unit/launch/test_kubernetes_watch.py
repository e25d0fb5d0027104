"""What the controller does about the nodes, evictions and leftover pods of a run on Kubernetes."""

import asyncio
import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.save_requests import save_request
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import State
from slurm_ft.launch.base import Session, StandbyRequest, StepRequest
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.kubernetes import launcher as launcher_module
from slurm_ft.launch.kubernetes.manifests import EPOCH, HOST, REQUIRED, RUN, STEP, PodOptions, agent_pod
from slurm_ft.launch.kubernetes.watch import KubernetesWatch
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.report import incident_lines
from slurm_ft.run_folder.paths import RunPaths

PATHS = RunPaths("/runs/a")
EVICTED = {"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI"}]}


class Run:
    """Two training replicas, on gpu0 and gpu1, and the spare pod2."""

    def __init__(self, **policy):
        spec = RunSpec("a", ReplicaSpec(("x",)), replicas=2, policy=Policy(**policy))
        self.events = []
        self.pods = {}
        self.api = Mock(get=lambda kind, name: {"metadata": {}})
        effects = Mock(launch=lambda *_: (0, ""), hold_reason=lambda: None)
        self.supervisor = Supervisor(spec.policy, effects, self.events.append, itertools.count(1.0).__next__)
        self.record = self.supervisor.record
        launcher = SimpleNamespace(api=self.api, run="a", pods=SimpleNamespace(current=self.pods))
        self.watch = KubernetesWatch(PATHS, spec, launcher, self.supervisor, self, epoch=3)
        self.record(Kind.RUN_STARTED, replicas=[["pod0"], ["pod1"]], spares=["pod2"], ranks_per_host=1)
        for replica in range(2):
            self.train(replica, f"gpu{replica}")

    def save(self, why, timeout):
        self.record(Kind.SAVE_REQUESTED, **save_request(self.supervisor.state, why, timeout))

    def add_pod(self, name, host, node, **labels):
        metadata = {"name": f"a-{name}", "labels": {RUN: "a", STEP: f"sft-{name}", HOST: host, **labels}}
        self.pods[f"a-{name}"] = {"metadata": metadata, "spec": {"nodeName": node}}
        self.scan()

    def train(self, replica, node):
        self.supervisor.act()
        current = self.supervisor.state.replicas[replica]
        self.add_pod(f"r{replica}-s{current.step}", current.hosts[0], node)
        self.record(Kind.AGENT_JOINED, replica, index=0, port=1)
        self.supervisor.act()
        self.record(Kind.PROGRESSED, replica)

    def scan(self):
        asyncio.run(self.watch.scan())

    def names(self, verb):
        return {call.args[1] for call in getattr(self.api, verb).call_args_list}


def test_the_launcher_follows_its_watch(monkeypatch):
    run = Run()
    monkeypatch.setattr(launcher_module, "Api", lambda: run.api)
    monkeypatch.setattr(launcher_module, "read_json", lambda path: agent_pod(PodOptions(image="x"), "a", "account"))
    monkeypatch.setattr(launcher_module, "PodCache", lambda api, selector: SimpleNamespace(current=run.pods))
    monkeypatch.setattr(launcher_module, "KubernetesStep", lambda api, pods, manifests, note, **options: manifests)
    launcher = backend_of("kubernetes").launcher(RunSpec("a", ReplicaSpec(("x",))), Session("s", "a", ()))
    assert len(launcher.watch(PATHS, run.supervisor, run, 3)) == 1
    run.add_pod("spare-x", "pod2", "gpu1")
    standby = StandbyRequest(PATHS, "pod2", "x")
    assert launcher.is_usable(standby)

    run.record(Kind.AGENT_LOST, 1, host="pod1", what="pod1 is silent")
    assert not launcher.is_usable(standby)
    (pod,) = launcher.launch(StepRequest(PATHS, 1, 2, ("pod1",)))
    (term,) = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert term["matchFields"] == [{"key": "metadata.name", "operator": "NotIn", "values": ["gpu1"]}]


def test_lost_node_is_named_and_avoided():
    run = Run()
    run.record(Kind.AGENT_LOST, 1, host="pod1", what="pod1 is silent")
    assert run.watch.avoided_nodes() == {"gpu1"}
    (incident,) = Ledger(run.events).incidents.all
    assert (incident.host, incident.what) == ("gpu1", "pod1 (gpu1) is silent")
    assert "gpu1" in "".join(incident_lines(incident, False))


def test_straggler_is_named_and_its_standby_is_not_used():
    run = Run()
    standby = StandbyRequest(PATHS, "pod2", "x")
    run.add_pod("spare-x", "pod2", "gpu1")
    assert run.watch.is_usable(standby) and not run.names("delete")
    run.record(Kind.HOST_SLOW, host="pod1", what="slow")
    run.record(Kind.STEP_ENDING, 1, then="PENDING", why="slow")
    run.record(Kind.STEP_EXITED, 1)
    run.record(Kind.HOST_REPLACED, 1, bad="pod1", spare="pod2")
    run.scan()
    assert not run.watch.is_usable(standby) and run.names("delete") == {"a-spare-x"}
    assert [(item.cause, item.host) for item in Ledger(run.events).incidents.all] == [("slow host", "gpu1")]


def test_bad_node_stays_avoided_after_its_pod_has_moved():
    run = Run()
    run.record(Kind.HOST_UNFIT, host="pod0", what="no GPU")
    run.record(Kind.STEP_EXITED, 0)
    run.train(0, "gpu7")
    assert run.watch.avoided_nodes() == run.supervisor.state.bad_nodes == {"gpu0"}
    assert run.supervisor.state.unhealthy_nodes == {"gpu0": "no GPU"}


@pytest.mark.parametrize("has_peer", [True, False])
def test_eviction_waits_for_a_checkpoint_unless_a_peer_has_the_state(has_peer):
    run = Run()
    if has_peer:
        run.record(Kind.QUORUM, 0)
    run.pods["a-r0-s1"]["status"] = EVICTED
    run.scan()
    assert bool(run.names("patch")) == (run.supervisor.state.save is None) == has_peer
    run.record(Kind.SAVE_ENDED)
    run.scan()
    assert run.names("patch") == {"a-r0-s1"}


@pytest.mark.parametrize("others", ["too few", "gone", "exiting"])
def test_graceful_deletion_saves_if_the_others_cannot_train_on(others):
    run = Run(min_replicas=2 if others == "too few" else 1)
    run.record(Kind.QUORUM, 0)
    if others == "gone":
        del run.pods["a-r1-s1"]
    elif others == "exiting":
        run.pods["a-r1-s1"]["metadata"] |= {"deletionTimestamp": "now", "deletionGracePeriodSeconds": 0}
    run.pods["a-r0-s1"]["metadata"] |= {"deletionTimestamp": "soon", "deletionGracePeriodSeconds": 1800}
    run.scan()
    assert run.supervisor.state.save is not None and not run.names("patch")


def test_deleted_job_begins_no_checkpoint():
    run = Run()
    run.api.get = lambda kind, name: None
    run.pods["a-r0-s1"]["metadata"] |= {"deletionTimestamp": "soon", "deletionGracePeriodSeconds": 1800}
    run.scan()
    assert run.supervisor.state.save is None


@pytest.mark.parametrize("has_survivors", [False, True])
def test_preemptions_before_the_first_step_cost_no_budget_and_no_node(has_survivors):
    run = Run(outage_timeout=1.0, backoff=0.0)
    for _ in range(8):
        if has_survivors:
            run.record(Kind.AGENT_LOST, 0, host="pod0", exited=True, evicted=True, node="gpu0")
            run.supervisor.act()
        run.record(Kind.STEP_EXITED, 0, evicted=True, node="gpu0")
        run.supervisor.act()
        run.record(Kind.AGENT_JOINED, 0, index=0, port=1)
        run.supervisor.act()
    run.record(Kind.STEP_EXITED, 0, code=137)
    run.train(0, "gpu0")
    replica = run.supervisor.state.replicas[0]
    assert (replica.state, replica.hosts, replica.step) == (State.TRAINING, ("pod0",), 10)


def test_rolling_drain_costs_no_restart_budget():
    run = Run()
    for number in range(16):
        run.record(Kind.STEP_EXITED, 0, evicted=True, node=f"old{number}")
        run.train(0, f"new{number}")
    assert run.supervisor.state.replicas[0].state is State.TRAINING and run.supervisor.state.spares == ("pod2",)
    assert Ledger(run.events).incidents.all[-1].host == "old15"


def test_heads_of_earlier_epochs_are_deleted():
    run = Run()
    for epoch in "234":
        run.add_pod(f"head-{epoch}", "pod0", "gpu5", **{EPOCH: epoch})
    assert run.names("delete") == {"a-head-2"} and run.supervisor.state.nodes["pod0"] == "gpu0"
