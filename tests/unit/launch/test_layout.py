"""Assignment of nodes to replicas and spares."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.errors import SpecError
from slurm_ft.launch.node_assignment import assign
from slurm_ft.slurm.hostlist import expand

HOSTS = expand("node[1-9]")


def problems_of(hosts: list[str], **counts: int) -> list[tuple[str, str]]:
    with pytest.raises(SpecError) as caught:
        assign(hosts, **counts)
    return caught.value.problems


def test_replicas_get_consecutive_nodes() -> None:
    layout = assign(HOSTS, replicas=4, hosts_per_replica=2, spares=1, ranks_per_host=8)
    assert layout.replicas[0] == ("node1", "node2") and layout.replicas[3] == ("node7", "node8")
    assert layout.spares == ("node9",)


def test_extra_nodes_become_spares() -> None:
    assert assign(HOSTS, 2, 2).spares == tuple(HOSTS[4:])


@pytest.mark.parametrize(
    ("counts", "message", "hint"),
    [
        (
            {"replicas": 5, "hosts_per_replica": 2},
            "5 replicas of 2 nodes need 10 nodes, but there are 9",
            "ask Slurm for 10 nodes, or run 4 replicas",
        ),
        (
            {"replicas": 4, "hosts_per_replica": 2, "spares": 2},
            "4 replicas of 2 nodes and 2 spares need 10 nodes, but there are 9",
            "ask Slurm for 10 nodes, or run 3 replicas",
        ),
        (
            {"replicas": 1, "hosts_per_replica": 12},
            "1 replica of 12 nodes needs 12 nodes, but there are 9",
            "ask Slurm for 12 nodes",
        ),
    ],
)
def test_too_few_nodes_is_an_error_with_a_hint(counts: dict[str, int], message: str, hint: str) -> None:
    assert problems_of(HOSTS, **counts) == [(message, hint)]


def test_all_problems_are_reported_together() -> None:
    problems = problems_of(["a1", "a2", "a1", "a2"], replicas=0, hosts_per_replica=0, spares=-1, ranks_per_host=0)
    assert [message for message, _ in problems] == [
        "0 replicas",
        "0 nodes per replica",
        "-1 spares",
        "0 ranks per node",
        "the node list contains a[1-2] more than once",
    ]
    assert all(hint for _, hint in problems)


def test_empty_node_list_is_rejected() -> None:
    assert problems_of([], replicas=1, hosts_per_replica=1)[0][0].endswith("needs 1 node, but there are 0")


@given(st.integers(1, 6), st.integers(1, 4), st.integers(0, 3), st.integers(0, 3))
def test_every_node_is_assigned_exactly_once(replicas: int, hosts_per_replica: int, spares: int, more: int) -> None:
    hosts = [f"h{number}" for number in range(replicas * hosts_per_replica + spares + more)]
    layout = assign(hosts, replicas, hosts_per_replica, spares)
    assert [host for replica in layout.replicas for host in replica] + list(layout.spares) == hosts
    assert {len(replica) for replica in layout.replicas} == {hosts_per_replica}
    assert (len(layout.replicas), len(layout.spares)) == (replicas, spares + more)
