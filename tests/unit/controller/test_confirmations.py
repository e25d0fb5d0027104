"""When a controller confirms a quorum."""

from types import SimpleNamespace

import pytest

from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.controller.lighthouse.confirmations import Confirmations
from slurm_ft.controller.lighthouse.held_back import Ruling, proposal_of
from slurm_ft.core.progress import RunProgress


def confirmed(nodes, replies, renewed_at, lost=0, round=10.0, is_minority=True, outsiders=()):
    sent = []
    agents = AgentRegistry(SimpleNamespace(send=lambda name, message: sent.append(message)))
    for number in range(nodes - lost):
        agents.add(b"%d" % number, AgentRecord(number, 1, 0, f"node{number}", 0.0))
    no_holders = SimpleNamespace(judge=lambda *_: Ruling(), outsiders=lambda _: outsiders)
    request = {"received": 0.0, "members": [], "is_minority": is_minority}
    confirmations = Confirmations(agents, SimpleNamespace(renewed_at=renewed_at), nodes // 2 + 1, no_holders)
    confirmations.request(b"0", {"id": "first", **request}, 10.0)
    confirmations.request(b"0", {"id": "later", **request}, 10.1)
    for number in range(replies):
        confirmations.pong(b"%d" % number, {"round": round}, 10.2)
    confirmations.advance(1000.0)
    return [message["id"] for message in sent if message["type"] == "confirmed"]


@pytest.mark.parametrize(("nodes", "replies", "renewed_at", "lost"), [(3, 2, 0, 0), (2, 1, 11, 0), (5, 1, 11, 4)])
def test_a_majority_or_half_with_the_lease_confirms(nodes, replies, renewed_at, lost):
    assert confirmed(nodes, replies, renewed_at, lost) == ["first"]


@pytest.mark.parametrize(("nodes", "replies", "renewed_at", "lost"), [(3, 1, 11, 0), (2, 1, 9, 0), (5, 1, 9, 4)])
def test_an_isolated_controller_never_confirms(nodes, replies, renewed_at, lost):
    assert confirmed(nodes, replies, renewed_at, lost) == []


def test_replies_from_before_the_request_do_not_count():
    assert confirmed(3, 3, 11, round=9.0) == []


@pytest.mark.parametrize(("outsiders", "replies", "first"), [([], 0, True), ([2], 2, False), ([2], 3, True)])
def test_a_majority_waits_only_for_the_commits_of_absent_replicas(outsiders, replies, first):
    assert ("first" in confirmed(3, replies, 0, is_minority=False, outsiders=outsiders)) is first


@pytest.mark.parametrize(("peers_quorum_id", "quorum"), [(None, {0, 1}), (4, {0, 1}), (5, {0, 1}), (6, {0})])
def test_a_member_that_has_gone_on_to_a_later_quorum_counts_as_absent(peers_quorum_id, quorum):
    progress = RunProgress()
    progress.of(0).member = "sender"
    progress.of(1).member = "peer"
    progress.of(1).quorum_id = peers_quorum_id
    request = {"members": ["sender", "peer"], "quorum_id": 5, "step": 9, "is_minority": False, "hands_over": True}

    assert proposal_of(0, request, progress).quorum == quorum
