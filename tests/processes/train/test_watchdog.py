"""The limit on a collective's time without progress, and the traffic that counts as progress."""

import socket

import pytest
import train_workers as workers

from slurm_ft.train.runtime.communication.connections import bytes_moved, open_connections

watchdog = pytest.importorskip("slurm_ft.train.replicas.watchdog")


def test_limit_is_patient_until_the_first_commit_and_forgets_compilation():
    limit = watchdog.StallLimit(60)
    assert not limit.is_exceeded(500, step_seconds=0)
    limit.on_vote(committed=True)
    assert (limit.seconds(step_seconds=5), limit.seconds(step_seconds=30)) == (60, 90)


def test_limit_is_patient_with_a_late_starter_but_not_with_a_restarted_replica():
    limit = watchdog.StallLimit(60)
    for members, seconds in [("a:1", 600), ("a:1", 60), ("a:1 b:1", 600), ("a:1 b:1", 60), ("a:1 b:2", 60)]:
        limit.on_members(members.split())
        assert limit.seconds(step_seconds=5) == seconds
        assert not limit.is_exceeded(seconds / 4, step_seconds=5)
        limit.on_vote(committed=True)


def test_first_step_of_a_late_starter_may_outlast_the_timeout(start_run):
    run = start_run(2)
    run.start(workers.late_starter, 2.0, 0.0, replica=0)
    run.agent.wait(lambda event: event["type"] == "compiling")
    run.start(workers.late_starter, 2.0, 5.0, replica=1)
    votes = run.agent.wait(lambda event: event["type"] == "voted" and event["members"] == 2, count=2)
    assert all(vote["committed"] for vote in votes)


def test_replica_heals_through_torchfts_process_group_transport(start_run):
    run = start_run(2)
    run.start(workers.heals_through_the_group, 7.0, replica=0)
    run.agent.wait(lambda event: event["type"] == "voted" and event["committed"])
    run.start(workers.heals_through_the_group, 0.0, replica=1)
    votes = run.agent.wait(lambda event: event["type"] == "voted" and event["members"] == 2, count=4)
    assert {(vote["committed"], vote["value"]) for vote in votes} == {(True, 7.0)}


def test_limit_grows_until_a_slow_collective_commits():
    limit = watchdog.StallLimit(60)
    limit.on_vote(committed=True)
    assert limit.is_exceeded(61, step_seconds=1)
    limit.on_vote(committed=False)
    assert not limit.is_exceeded(100, step_seconds=1)
    limit.on_vote(committed=True)
    assert limit.seconds(step_seconds=1) == 300


def test_one_hang_does_not_raise_the_limit_for_good():
    limit = watchdog.StallLimit(60)
    limit.on_vote(committed=True)
    assert limit.is_exceeded(61, step_seconds=1)
    limit.on_vote(committed=False)
    limit.on_vote(committed=True)
    assert limit.seconds(step_seconds=1) == 60


def test_traffic_of_a_connection_is_counted():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        with server.accept()[0] as receiver:
            inodes = [inode for inode, descriptor in open_connections().items() if descriptor == receiver.fileno()]
            before = bytes_moved(inodes)
            sender.sendall(bytes(5000))
            receiver.recv(5000, socket.MSG_WAITALL)
            assert bytes_moved(inodes) - before == 5000
