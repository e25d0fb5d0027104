"""Replicas that committed different results of one step end with one of them. Managers and Lighthouse are real."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

pytest.importorskip("torchft")

import torch
import torchft
from torchft._torchft import LighthouseServer

from slurm_ft import env
from slurm_ft.train.replicas import manager as ft
from slurm_ft.train.state.training_state import ManagerPart

pytestmark = pytest.mark.filterwarnings("ignore:The 'warn' method is deprecated")  # called by torchft


class Replica:
    def __init__(self, name, lighthouse):
        self.state = {"weight": 0.0}
        self.store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.manager = ft.Manager(
            pg=torchft.ProcessGroupGloo(), load_state_dict=self.state.update, state_dict=self.state.copy,
            min_replica_size=1, init_sync=False, rank=0, world_size=1, replica_id=name, hostname="127.0.0.1",
            store_addr="127.0.0.1", store_port=self.store.port, lighthouse_addr=lighthouse,
            checkpoint_transport=ft.PeerTransport(timedelta(seconds=30), host="127.0.0.1", key=b"test"),
        )  # fmt: skip

    def step(self, update):
        """An `update` of None is an all-reduce that fails here."""
        self.manager.start_quorum()
        self.manager.allreduce(torch.ones(1)).wait()
        if update is None:
            self.manager.report_error(RuntimeError("link down"))
        if self.manager.should_commit():
            self.state["weight"] += update


@pytest.fixture
def replicas(monkeypatch):
    monkeypatch.setenv(env.MAJORITY, "2")
    server = LighthouseServer(bind="127.0.0.1:0", min_replicas=2, join_timeout_ms=1000)
    made = [Replica(f"replica_{n}", f"http://127.0.0.1:{server.address().rpartition(':')[2]}") for n in range(2)]
    yield made
    for replica in made:
        replica.manager.shutdown()
    server.shutdown()


def step(replicas, *updates):
    with ThreadPoolExecutor(len(replicas)) as pool:
        list(pool.map(Replica.step, replicas, updates))


@pytest.mark.parametrize(
    ("counters", "weight", "heals"),
    [
        ([(5, 1), (5, 2)], 21, [1, 0]),
        ([(5, 2), (5, 1)], 11, [0, 1]),
        ([(6, 1), (5, 2)], 11, [0, 1]),
        ([(5, 0), (5, 1)], 21, [1, 0]),
    ],
    ids=["later quorum", "later quorum first", "higher step", "checkpoint yields"],
)
def test_one_result_survives(replicas, counters, weight, heals):
    for replica, (number, lineage), own in zip(replicas, counters, (10, 20), strict=True):
        replica.manager.load_state_dict({"step": number, "batches_committed": 0, "lineage": lineage})
        replica.state["weight"] = own
    step(replicas, 1, 1)
    step(replicas, 0, 0)
    assert [replica.state["weight"] for replica in replicas] == [weight, weight]
    assert [replica.manager.heals for replica in replicas] == heals
    assert {replica.manager.current_step() for replica in replicas} == {max(counters)[0] + 2}


def test_kept_state_is_healed_only_if_its_step_was_committed_again(replicas):
    first, second = (ManagerPart(replica.manager) for replica in replicas)
    step(replicas, 1, 1)
    before = second.state_dict()
    second.load_state_dict(before)
    step(replicas, 10, 10)
    superseded = first.state_dict()
    for part in (first, second):
        part.load_state_dict(before)
    step(replicas, None, None)
    step(replicas, 100, 100)
    assert [replica.manager.heals for replica in replicas] == [0, 0]
    first.load_state_dict(superseded)
    step(replicas, 1, 1)
    assert [replica.manager.heals for replica in replicas] == [1, 0]
