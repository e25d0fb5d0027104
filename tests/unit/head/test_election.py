"""Electing a new head: one candidate at a time, and only if the controller is silent and the lease is stale."""

from __future__ import annotations

import asyncio
import dataclasses
import os
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from slurm_ft.agent import failover
from slurm_ft.agent.failover import MAX_STAGGER, MAX_TRIES, STAGGER, Election, HeadFailover
from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.lease import Claim
from slurm_ft.run_folder.paths import RunPaths

TIMEOUT = 10.0
OLD = Claim(1, "node1", beat=7)


def claim_time(election: Election, seen: Claim | None = OLD, silent_from: float = 0.0, until: float = 60.0) -> float:
    """Returns when the agent claims the lease if it polls twice a second, or infinity for never."""
    now = 2.0
    while now <= until:
        if election.should_claim(now, now - silent_from, seen):
            return now
        now += 0.5
    return float("inf")


def test_claims_are_staggered_after_the_timeout() -> None:
    assert claim_time(Election(0, "node2", TIMEOUT)) == TIMEOUT
    assert claim_time(Election(3, "node5", TIMEOUT)) == TIMEOUT + 3 * STAGGER
    assert claim_time(Election(10_000, "node9", TIMEOUT)) == TIMEOUT + MAX_STAGGER


def test_failed_head_node_claims_last() -> None:
    assert claim_time(Election(0, "node1", TIMEOUT)) == TIMEOUT + MAX_STAGGER


def test_failed_head_node_still_claims_last_after_another_node_failed_to_start_a_head() -> None:
    pending = Claim(2, "node2", silence=TIMEOUT, before="node1")
    times = [claim_time(Election(index, f"node{index + 1}", TIMEOUT), pending) for index in range(3)]
    assert times == [TIMEOUT + MAX_STAGGER, TIMEOUT + STAGGER + MAX_STAGGER, TIMEOUT + 2 * STAGGER]


def test_no_claim_if_the_lease_is_renewed_unreadable_or_released() -> None:
    election = Election(0, "node2", TIMEOUT)
    renewed = [election.should_claim(now, now, Claim(1, "node1", beat=now)) for now in range(1, 60)]
    assert not any(renewed)
    assert claim_time(Election(0, "node2", TIMEOUT), None) == float("inf")
    assert claim_time(Election(0, "node2", TIMEOUT), Claim(1, "node1", ended=0)) == float("inf")


def test_no_claim_while_the_controller_responds() -> None:
    election = Election(0, "node2", TIMEOUT)
    assert not any(election.should_claim(float(now), 1.0, OLD) for now in range(60))


def test_agent_stops_claiming_after_repeated_failures() -> None:
    election = Election(0, "node2", TIMEOUT)
    election.tries = MAX_TRIES
    assert claim_time(election) == float("inf")


@settings(max_examples=60)
@given(
    heads=st.integers(2, 6),
    works=st.lists(st.booleans(), min_size=6, max_size=6),
    starts=st.lists(st.floats(0, 3), min_size=6, max_size=6),
)
def test_election_yields_exactly_one_head(tmp_path_factory, heads: int, works: list[bool], starts: list[float]) -> None:
    """Agents notice the failure at different times, and some cannot start a head. Each epoch has one owner, and the
    election ends with the first working head."""
    folder: Path = tmp_path_factory.mktemp("run") / "lease"
    lease.take(folder, OLD)
    elections = [Election(index, f"node{index + 2}", TIMEOUT) for index in range(heads)]
    owners: dict[int, int] = {1: -1}
    head: int | None = None
    beat = 0
    now = 0.0
    while now < 200.0:
        now += 0.5
        if head is not None:
            beat += 1
            newest = lease.newest_epoch(folder)
            with open(folder / str(newest), "r+b") as file:  # truncating would make ext4 flush each write
                file.write(Claim(newest, f"node{head + 2}", beat=beat).to_bytes())
        current = lease.newest(folder)  # all read before any acts
        for index, election in enumerate(elections):
            silence = 0.0 if head is not None else now - starts[index]
            if current is not None and election.should_claim(now, silence, current):
                epoch = current.epoch + 1
                if lease.take(folder, Claim(epoch, f"node{index + 2}", pid=1)):
                    assert epoch not in owners
                    owners[epoch] = index
                    election.tries += 1
                    if works[index]:
                        assert head is None, "two heads"
                        head = index
    assert (head is not None) == any(works[:heads])
    assert len(owners) <= 1 + MAX_TRIES * heads


def test_controller_needs_half_of_its_agents_to_be_responsive() -> None:
    agents = AgentRegistry(None)  # type: ignore[arg-type]
    assert agents.half_are_responsive(100.0, 4.0, "node1")
    for replica, heard in enumerate((99.0, 99.0, 50.0, 50.0)):
        agents.add(b"%d" % replica, AgentRecord(replica, 1, 0, f"node{replica + 2}", heard))
    assert agents.half_are_responsive(100.0, 4.0, "node1")
    agents.add(b"4", AgentRecord(4, 1, 0, "node6", 50.0))
    assert not agents.half_are_responsive(100.0, 4.0, "node1")
    assert agents.half_are_responsive(100.0, 4.0, "node6")  # the controller's own node cannot be partitioned
    assert agents.half_are_responsive(100.0, 4.0, "node1", joined={"node5", "node6"})


def test_agent_renews_its_claim_until_the_head_has_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    claim = lease.Claim(2, "node2", pid=os.getpid())
    assert lease.take(paths.lease, claim)
    beats = list[int]()

    class Starting:
        def poll(self) -> None:
            beats.append(lease.read(paths.lease, 2).beat)
            if len(beats) == 3:
                lease.Lease(paths.lease, dataclasses.replace(claim, pid=1)).renew()  # the head has started

    monkeypatch.setattr(lease, "RENEW", 0.0)
    monkeypatch.setattr(failover, "START_POLL_INTERVAL", 0.0)
    agent = HeadFailover(paths, RunSpec("r", ReplicaSpec(("true",)), 1), 0, "node2", float, str, print)
    assert asyncio.run(agent._is_up(claim, Starting()))  # type: ignore[arg-type]
    assert beats == [0, 1, 2] and lease.read(paths.lease, 2).pid == 1
