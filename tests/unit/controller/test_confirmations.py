"""When a controller confirms a minority quorum."""

from types import SimpleNamespace

import pytest

from slurm_ft.controller.agents import Peer, Peers
from slurm_ft.controller.lighthouse.confirmations import Confirmations, outdated


def confirmed(nodes, replies, renewed_at, lost=0, round=10.0):
    sent = []
    peers = Peers(SimpleNamespace(send=lambda name, message: sent.append(message)))
    for number in range(nodes - lost):
        peers.add(b"%d" % number, Peer(number, 1, 0, f"node{number}", 0.0))
    confirmations = Confirmations(peers, SimpleNamespace(renewed_at=renewed_at), nodes // 2 + 1)
    confirmations.request(b"0", {"id": "first", "received": 0.0}, 10.0)
    confirmations.request(b"0", {"id": "later", "received": 0.0}, 10.1)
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


@pytest.mark.parametrize(
    ("peer", "members", "quorum", "refused"),
    [
        ({"committed": 6}, {0: "a", 1: "b"}, ["b"], True),
        ({"committed": 5}, {0: "a", 1: "b"}, ["b"], False),  # only the newest commit was missed
        ({"committed": None}, {0: "a", 1: "b"}, ["b"], False),
        ({"committed": 6}, {0: "a", 1: "b"}, ["a", "b"], False),  # the program has rolled both back
        ({"committed": 6}, {1: "b"}, ["b"], False),  # the peer has failed
        ({"committed": 6, "unreachable": {"node0": 1.0}}, {0: "a", 1: "b"}, ["b"], False),
    ],
)
def test_only_a_newer_state_outside_the_quorum_blocks_a_commit(peer, members, quorum, refused):
    replicas = [SimpleNamespace(**{"unreachable": {}, "committed": 4} | fields) for fields in (peer, {})]
    assert bool(outdated(SimpleNamespace(replicas=replicas), members, 1, {"step": 5, "members": quorum})) is refused


@pytest.mark.parametrize(("failure", "refused"), [(None, False), ("SIGKILL", True)])
def test_late_starter_may_train_alone_unless_it_has_restarted(failure, refused):
    replicas = [SimpleNamespace(unreachable={}, committed=step, failure=failure) for step in (6, None)]
    assert bool(outdated(SimpleNamespace(replicas=replicas), {0: "a"}, 1, {"step": 0, "members": ["b"]})) is refused
