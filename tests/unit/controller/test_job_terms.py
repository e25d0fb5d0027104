"""What the controller tells a job that wants to join, and when."""

import asyncio
from types import SimpleNamespace

import pytest

from slurm_ft.controller import job_terms
from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.core.state import Replica, RunState, State
from tests.unit.join.nodes import GPU, peer

INSTALLED = {"torch": "2.14.0"}


@pytest.fixture(autouse=True)
def installed(monkeypatch):
    monkeypatch.setattr(job_terms, "rank_versions", lambda replica: INSTALLED)
    monkeypatch.setattr(job_terms, "ANSWER_TIMEOUT", 0.01)


def terms_for(*states, silent=(), traits=GPU, member=None, cluster="slurm"):
    """Returns the terms that a job gets from a run with a replica in each state, on `node0` and so on, or None."""
    received = []
    tasks = []

    def send(name, message):
        if message["type"] == "job_orders":
            received.append(message.get("terms"))
        elif name.decode() not in silent:
            offers.on_description(name, peer(name.decode(), traits))

    agents = AgentRegistry(SimpleNamespace(send=send))
    replicas = tuple(Replica(number, (f"node{number}",), state=state) for number, state in enumerate(states))
    for replica in replicas:
        agents.add(replica.hosts[0].encode(), AgentRecord(replica.id, 1, 0, replica.hosts[0], 0.0))
    progress = RunProgress()
    if member:  # as a new controller finds it in the log
        progress.replay(Event(1.0, Kind.RANKS_STARTED, 0, {"attempt": 1}))
        progress.replay(Event(2.0, Kind.MEMBER, 0, {"attempt": 1, "id": "replica_0:a", **member}))
    spec = RunSpec("run", ReplicaSpec(("true",)), replicas=len(states), cluster=cluster)
    supervisor = SimpleNamespace(state=RunState(replicas))
    offers = job_terms.TermsOffers(spec, supervisor, agents, lambda: progress, tasks.append)
    offers.offer(b"job")
    offers.offer(b"job")
    assert received == [None, None], "each report is answered at once"
    (task,) = tasks
    asyncio.run(task)
    return received[-1]


def hosts(terms):
    return [each["host"] for each in terms["peers"]]


def test_a_few_peers_that_train_and_answer_are_named():
    states = (State.LAUNCHING, State.PARKED, *[State.TRAINING] * 4)
    assert hosts(terms_for(*states, silent=["node3"])) == ["node2", "node4"]


def test_the_versions_are_those_that_the_ranks_have_loaded():
    assert terms_for(State.RUNNING)["versions"] == INSTALLED
    loaded = {"torch": "2.13.0"}
    assert terms_for(State.TRAINING, member={"versions": loaded})["versions"] == loaded


def test_a_job_waits_for_the_first_agent_unless_none_will_come():
    assert terms_for(State.LAUNCHING, silent=["node0"]) is None
    assert hosts(terms_for(State.PARKED)) == []
    assert hosts(terms_for(State.TRAINING, cluster="local")) == []


def test_on_slingshot_a_job_waits_until_the_backend_is_known():
    traits = {**GPU, "vni": "1024"}
    assert terms_for(State.RUNNING, traits=traits) is None
    assert terms_for(State.RUNNING, traits={**traits, "nccl_uses_tcp": True}) is not None
    assert terms_for(State.RUNNING, traits=traits, member={"versions": {}, "uses_gloo": True})["uses_gloo"] is True
