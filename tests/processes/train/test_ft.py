"""Compares stock torchft with the patched classes, with a real Lighthouse and killed processes."""

from __future__ import annotations

import pytest
import replicas
import train_workers as workers

from slurm_ft.train.patches.versions import find_version
from tests.support.waiting import WaitTimeout

LONG = 30.0
SHORT = 3.0
"""Collective timeouts: LONG must never be reached, and SHORT is for tests that wait for it."""


@pytest.mark.parametrize("kind", ["stock", "patched"])
def test_a_dead_peer_does_not_kill_the_survivor(start_run, kind):
    if kind == "stock" and find_version("torchft") != "0.2.0":
        pytest.skip("later versions of torchft survive this without a patch")
    run = start_run(2, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    [survivor] = run.start(workers.ddp, kind, False, replica=0)
    run.start(workers.ddp, kind, True, replica=1)
    run.agent.wait(lambda event: event["type"] == "dying")
    [code] = run.join([survivor])
    if kind == "stock":
        # Unpatched: torchft's hook asserts a future that a failed reduction has not.
        assert code == 1
        assert "AssertionError" in run.log(0)
    else:
        assert code == 0
        [trained] = run.agent.wait(lambda event: event["type"] == "trained")
        assert trained["step"] == 5  # of six steps, the one with the death was not committed


@pytest.mark.parametrize("kind", ["stock", "patched"])
def test_dead_peer_unblocks_the_whole_ring(start_run, kind):
    run = start_run(4, min_replicas=4)
    limit = SHORT if kind == "stock" else LONG
    for replica in range(3):
        run.start(workers.ring, kind, False, limit, replica=replica)
    [victim] = run.start(workers.ring, kind, True, limit, replica=3)
    entering = run.agent.wait(lambda event: event["type"] == "entering", count=4)
    assert {event["world"] for event in entering} == {4}
    victim.kill()
    left = run.agent.wait(lambda event: event["type"] == "left", count=3)
    assert all(event["failed"] for event in left)
    slowest = max(event["seconds"] for event in left)
    if kind == "stock":
        # Unpatched: somebody waits for a healthy peer that has given up, until the timeout.
        assert slowest > limit * 0.9
    else:
        assert slowest < limit * 0.9


@pytest.mark.parametrize(("kind", "notified"), [("stock", True), ("patched", True), ("stock", False)])
def test_abort_command_unblocks_the_collective(start_run, kind, notified):
    """The lost peer's connections stay open, as in a network partition."""
    run = start_run(4, min_replicas=4)
    limit = LONG if notified else SHORT
    for replica in range(3):
        run.start(workers.ring, kind, False, limit, replica=replica)
    run.start(workers.ring, kind, True, limit, replica=3)
    members = run.agent.wait(lambda event: event["type"] == "member", count=4)
    names = {event["replica"]: event["id"] for event in members}
    entering = run.agent.wait(lambda event: event["type"] == "entering", count=4)
    assert {event["abortable"] for event in entering} == {kind == "patched"}
    for replica in range(3):
        run.agent.send(replica, type="abort", member="replica_3:of-another-attempt")
        if notified:
            run.agent.send(replica, type="abort", member=names[3])
            run.agent.send(replica, type="abort", member=names[3])  # a restarted controller says it again
    left = run.agent.wait(lambda event: event["type"] == "left", count=3)
    assert all(event["failed"] for event in left)
    seconds = [event["seconds"] for event in left]
    if notified:
        assert max(seconds) < limit * 0.9
    else:
        assert max(seconds) > limit * 0.9


@pytest.mark.parametrize("waits", [True, False], ids=["waits for it", "gives the group up"])
def test_partly_sent_collective_is_aborted(in_fork, waits):
    """gloo does not fail such a collective when its connection closes, and the group's destructor waits for it."""
    in_fork(workers.half_sent, waits)


def test_gloo_group_is_given_up_while_it_waits_for_a_peer_to_connect(in_fork):
    in_fork(workers.peer_never_connects)


def test_store_client_waits_for_a_late_store(in_fork):
    in_fork(workers.late_store)


@pytest.mark.parametrize("use_async_quorum", [True, False], ids=["stock", "patched"])
def test_the_donors_state_is_not_read_during_its_forward_pass(start_run, use_async_quorum):
    run = start_run(2, min_replicas=2)
    for replica in range(2):
        run.start(workers.donor, use_async_quorum, replica=replica)
    reports = run.agent.wait(lambda event: event["type"] == "donor", count=2)
    assert [event["committed"] for event in reports] == [True, True]
    assert sum(event["heals"] for event in reports) == 1
    reads = [read for event in reports for read in event["read_in_forward"]]
    # torchtitan's per-step mode asks for the quorum in another thread; its donors crash by this.
    assert reads == [use_async_quorum]
    assert run.join() == [0, 0]


@pytest.mark.parametrize("same_node", [True, False], ids=["same host", "another host"])
def test_restart_on_the_same_node_does_not_wait_for_the_old_heartbeat(start_run, same_node):
    """The heartbeat and join timeouts outlast the test, so the quorum forms only if the replica reuses its ID."""
    run = start_run(2, min_replicas=2)
    run.start(workers.commits, replica=0)
    [victim] = run.start(workers.commits, replica=1, host="node1")
    run.agent.wait(lambda event: event["type"] == "committed" and event["replica"] == 1, count=3)
    victim.kill()
    victim.join()
    [second] = run.start(workers.commits, replica=1, host="node1" if same_node else "node2")

    def by_both(event):
        return event["type"] == "committed" and event.get("pid") == second.pid and event["world"] == 2

    if same_node:
        # The survivor saw no failure, so it is the restarted replica that forces the new quorum ID.
        [first, *_] = run.agent.wait(by_both, count=3)
        assert first["quorum"] > 1
    else:
        with pytest.raises(WaitTimeout, match="0 of 3"):
            run.agent.wait(by_both, seconds=3, count=3)


def test_status_page_is_parsed(start_run):
    run = start_run(1)
    run.start(workers.view, replica=0)
    assert run.join() == [0], run.log(0)
    [view] = run.agent.wait(lambda event: event["type"] == "view")
    assert "slurm-ft: warning" not in run.log(0)
    assert view["before"] == [0, ["replica_0"]]
    assert view["after"] == {"replica_0": 0}


def test_own_address(in_fork):
    in_fork(workers.addresses)


def test_rank_info(in_fork):
    in_fork(workers.rank_info)
