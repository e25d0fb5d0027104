"""What the records say about the nodes of jobs that join and leave a run."""

from slurm_ft.core.events import Kind
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.node_records.findings import RunFindings
from tests.support.joined_world import JoinedWorld


def record_of(world):
    findings = RunFindings()
    for event in world.recorded:
        findings.observe(event)
    [record] = findings.jobs["s"].records(gpus=8)
    return record


def failures(world):
    return [(entry.node, entry.cause, entry.times) for entry in record_of(world).failures]


def joined(*spares):
    world = JoinedWorld(own=4, hosts=2)
    world.train(9)
    return world.admit("4712", 4, "extra0", "extra1", *spares, steps=19)


def test_the_nodes_of_a_joined_job_are_in_use_until_they_leave():
    world = joined()
    world.leave("4712", 4)
    world.train(70)
    record = record_of(world)
    assert record.usage == {tuple(f"node{number}" for number in range(8)): 100, ("extra0", "extra1"): 20}
    assert record.failures == ()


def test_slurms_sigterm_to_a_joined_job_is_no_failure():
    world = joined()
    world.take(Kind.RANK_FAILED, 4, attempt=1, rank=0, what="rank 0 was killed by SIGTERM", signal="SIGTERM")
    world.begin_leave("4712", LeaveCause.REQUESTED, "Slurm ends it", is_signaled=True)
    world.silent(4)
    assert failures(world) == []


def test_a_lost_job_is_an_outage_that_idles_no_nodes_once_it_is_gone():
    world = joined()
    world.lose("4712", 4)
    world.train(100)
    assert failures(world) == [("", "outage", 1)]
    assert record_of(world).failures[0][-1] == 2 * 15  # its agents were silent for 15 s


def test_a_node_that_was_lost_long_before_its_job_keeps_the_blame():
    world = joined("extra2")
    world.take(Kind.HOST_REMOVED, host="extra1")
    world.silent(4, 1)
    world.exit(4)
    world.heal(4)
    world.train(100)
    world.lose("4712", 4)
    assert failures(world) == [("extra1", "node_lost", 1), ("", "outage", 1)]


def test_a_lost_job_does_not_excuse_what_its_node_has_done_in_another():
    world = JoinedWorld(own=5, vacant=0)
    world.take(Kind.AGENT_UNREACHABLE, 4, host="node4")
    world.take(Kind.HOST_REMOVED, host="node4")
    world.exit(4)
    world.admit("4712", 4, "extra0", steps=100)
    world.offer("4713", "node4")
    world.lose("4713")
    assert failures(world) == [("node4", "node_lost", 1)]
