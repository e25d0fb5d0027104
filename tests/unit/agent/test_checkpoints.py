"""A rank's one report of a checkpoint, through the agent, ends both the write and the request with its ID."""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import get_args, get_overloads

import pytest

import slurm_ft.train
from slurm_ft.agent.checkpoints import NodeCheckpoints
from slurm_ft.train.recovery.saver import Saver
from slurm_ft.train.runtime import progress
from slurm_ft.wire import rank_packets


class Node:
    """Two ranks with real savers."""

    def __init__(self, monkeypatch):
        self.monkeypatch = monkeypatch
        self.reports = []
        self.agent = NodeCheckpoints(1, 0, (0, 1), "", lambda *_: True, pytest.fail, self.reports.append)
        for rank in (0, 1):
            self.agent.on_can_save(rank, {"every": "", "keep": 0})

    def save(self, rank, request, **result):
        def send(kind, **fields):
            assert kind == "checkpoint" and fields.keys() <= rank_packets.Checkpoint.__annotations__.keys()
            self.agent.on_checkpoint(rank, {"type": kind, "m": 0.0, **fields})

        self.monkeypatch.setattr(progress, "channel", lambda: SimpleNamespace(send=send, flush=int))
        Saver(rank, 2).begin(7, request).finish("/c", **result)

    def types(self):
        return [report["type"] for report in self.reports]


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


def test_write_ends_before_the_last_reply(node):
    node.agent.request("a", (0, 1))
    node.save(0, "a")
    node.save(1, "a", wrote=False, error="full")
    assert node.types() == ["save_asked", "saved", "checkpoint", "saved"]
    common = {"type": "saved", "attempt": 1, "id": "a", "step": 7}
    assert node.reports[1] == common | {"rank": 0, "wrote": True, "path": "/c", "error": ""}
    assert node.reports[3] == common | {"rank": 1, "wrote": False, "path": "", "error": "full"}
    node.agent.request("a", (0, 1))  # from a controller that has missed the replies
    assert node.types()[4:] == ["save_asked", "saved", "saved"]


def test_checkpoint_that_precedes_its_request_closes_it(node):
    for id in ("a", "periodic"):
        node.save(0, id)
        node.save(1, id)
    node.agent.request("a", (0, 1))
    assert node.types() == ["checkpoint", "checkpoint", "save_asked", "saved", "saved"]
    assert [report["id"] for report in node.reports[3:]] == ["a", "a"]


@pytest.mark.parametrize("other", ["periodic", ""], ids=["periodic", "own"])
def test_other_checkpoints_do_not_close_a_request(node, other):
    node.agent.request("a", (0, 1))
    node.save(0, other)
    node.save(1, other)
    assert "saved" not in node.types() and "results" in node.reports[-1]


def test_packets_of_ranks_are_declared():
    overloads = get_overloads(rank_packets.Send.__call__)
    declared = {kind for each in overloads for kind in get_args(each.__annotations__["kind"])}
    source = "".join(path.read_text() for path in Path(slurm_ft.train.__file__).parent.rglob("*.py"))
    sent = set(re.findall(r'(?:(?:channel|agent|progress)\.| )send\(\s*"(\w+)"', source))
    assert "checkpoint" in sent and sent <= declared
