"""Layouts: each host has one job, neighbours stay together, and what does not fit is said with both numbers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.errors import SpecError
from slurm_ft.launch.layout import assign
from slurm_ft.slurm.hostlist import expand

HOSTS = expand("node[1-9]")


def problems_of(hosts: list[str], **counts: int) -> list[tuple[str, str]]:
    with pytest.raises(SpecError) as caught:
        assign(hosts, **counts)
    return caught.value.problems


def test_replicas_take_neighbours_in_the_given_order_and_the_rest_are_spares() -> None:
    layout = assign(HOSTS, replicas=4, hosts_per_replica=2, spares=1, ranks_per_host=8)
    assert layout.replicas[0] == ("node1", "node2") and layout.replicas[3] == ("node7", "node8")
    assert layout.spares == ("node9",)


def test_hosts_beyond_what_was_asked_are_spares_too() -> None:
    assert assign(HOSTS, 2, 2).spares == tuple(HOSTS[4:])


@pytest.mark.parametrize(
    ("counts", "what", "hint"),
    [
        (
            {"replicas": 5, "hosts_per_replica": 2},
            "5 replicas of 2 hosts need 10 hosts, and there are 9",
            "ask Slurm for 10 nodes, or run 4 replicas",
        ),
        (
            {"replicas": 4, "hosts_per_replica": 2, "spares": 2},
            "4 replicas of 2 hosts and 2 spares need 10 hosts, and there are 9",
            "ask Slurm for 10 nodes, or run 3 replicas",
        ),
        (
            {"replicas": 1, "hosts_per_replica": 12},
            "1 replica of 12 hosts needs 12 hosts, and there are 9",
            "ask Slurm for 12 nodes",
        ),
    ],
)
def test_replicas_that_do_not_fit_are_refused_with_both_numbers_and_a_way_out(
    counts: dict[str, int], what: str, hint: str
) -> None:
    assert problems_of(HOSTS, **counts) == [(what, hint)]


def test_all_that_is_wrong_is_listed_at_once() -> None:
    found = problems_of(["a1", "a2", "a1", "a2"], replicas=0, hosts_per_replica=0, spares=-1, ranks_per_host=0)
    assert [what for what, _ in found] == [
        "0 replicas",
        "0 hosts per replica",
        "-1 spares",
        "0 ranks per host",
        "4 hosts but only 2 names: a[1-2] more than once",
    ]
    assert all(hint for _, hint in found)


def test_no_hosts_at_all_are_refused() -> None:
    assert problems_of([], replicas=1, hosts_per_replica=1)[0][0].endswith("needs 1 host, and there are 0")


@given(st.integers(1, 6), st.integers(1, 4), st.integers(0, 3), st.integers(0, 3))
def test_every_host_has_exactly_one_job(replicas: int, hosts_per_replica: int, spares: int, more: int) -> None:
    hosts = [f"h{number}" for number in range(replicas * hosts_per_replica + spares + more)]
    layout = assign(hosts, replicas, hosts_per_replica, spares)
    assert [host for replica in layout.replicas for host in replica] + list(layout.spares) == hosts
    assert {len(replica) for replica in layout.replicas} == {hosts_per_replica}
    assert (len(layout.replicas), len(layout.spares)) == (replicas, spares + more)
