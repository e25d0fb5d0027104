"""From an event log to records: what blames a node, and what does not."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.node_records.findings import RunFindings
from slurm_ft.node_records.record import DAY, parse
from tests.support.histories import T0, History, failed_run, healed_run
from tests.unit.node_records.histories import BUG, ECC, training


def records(events, now=0.0):
    findings = RunFindings()
    for event in events:
        findings.observe(event)
    found = [record for job in findings.jobs.values() for record in job.records(8, now)]
    assert [parse(record.to_text().encode()) for record in found] == found
    return found


def failures(events):
    return [(entry.node, entry.cause, entry.times) for record in records(events) for entry in record.failures]


def restart(history, t, attempt):
    return history.cleared(t, 1, attempt - 1).ranks(t + 1, 1, attempt, "in place")


def test_hardware_error_blames_its_node_for_the_downtime():
    history = training().killed(100, 1, age=0.0, **ECC)
    restart(history, 101, 2).progressed(130, 1, 2).ended(200)
    (record,) = records(history.events)
    assert record.failures == (("node2", "gpu_error", 1, T0 + 100, 30),)
    assert record.usage == {("node1", "node2", "node3"): 200}


def test_bug_blames_no_node():
    assert failures(failed_run()) == [("", "program", 2)]


def test_crash_that_a_restart_cures_blames_no_node():
    history = training().killed(100, 1)
    assert failures(restart(history, 101, 2).progressed(130, 1, 2).events) == [("", "crash", 1)]


def moved_after_two_crashes(crash=BUG):
    history = training().killed(100, 1, train_step=7, **crash)
    restart(history, 101, 2).killed(110, 1, 2, train_step=7, **crash)
    history.at(111, Kind.STEP_ENDING, 1, step=1, then="PENDING").at(112, Kind.STEP_EXITED, 1, step=1)
    history.at(113, Kind.HOST_REPLACED, 1, bad="node2", spare="spare", trial=True)
    return history.launch(114, 1, step=2).ranks(115, 1, 3).progressed(120, 1, 3)


def test_lack_of_memory_blames_no_node():
    history = moved_after_two_crashes({"oom": True}).at(130, Kind.PROGRESS, 1, attempt=3, step=8)
    assert failures(history.events) == [("", "crash", 2)]


def test_repeated_crash_blames_its_node_once_a_spare_has_passed_that_step():
    history = moved_after_two_crashes()
    assert failures(history.events) == [("", "program", 2)]
    history.at(130, Kind.PROGRESS, 1, attempt=3, step=8)
    assert failures(history.events) == [("node2", "repeated_crash", 1)]
    assert records(history.events)[0].usage == {("node1", "node3"): 130, ("node2",): 113, ("spare",): 17}

    history.killed(140, 1, 3, train_step=9, host="spare", **BUG)  # so it was a bug that strikes at random
    assert failures(history.events) == [("", "crash", 2), ("", "program", 1)]


def test_cured_crashes_do_not_blame_a_node_that_is_replaced_later():
    history = training().killed(100, 1, train_step=7, **BUG)
    restart(history, 101, 2).progressed(105, 1, 2).killed(110, 1, 2, train_step=9, **BUG)
    restart(history, 111, 3).progressed(115, 1, 3).at(120, Kind.PROGRESS, 1, attempt=3, step=20)
    history.at(200, Kind.INJECTED, 1, kind="host", error="").at(210, Kind.AGENT_LOST, 1, step=1, index=0, host="node2")
    history.at(212, Kind.STEP_EXITED, 1, step=1).at(213, Kind.HOST_REPLACED, 1, bad="node2", spare="spare")
    assert failures(history.events) == [("", "crash", 2)]


def test_injected_faults_are_left_out():
    assert failures(healed_run()) == []
    history = training().at(50, Kind.INJECTED, 1, kind="host", error="")
    history.at(60, Kind.AGENT_LOST, 1, step=1, index=0, host="node2").at(70, Kind.HOST_REMOVED, host="node2")
    assert failures(history.events) == []


def test_preemption_is_left_out():
    history = training().killed(100, 0, signal="SIGTERM").at(100.1, Kind.STOP_REQUESTED, why="SIGTERM", code=75)
    assert failures(history.at(115, Kind.AGENT_LOST, 1, step=1, index=0, host="node2").events) == []


@pytest.mark.parametrize(
    ("lost", "expected"), [([1], [("node2", "node_lost", 1)]), ([1, 2], [("", "outage", 2)])], ids=["one", "most"]
)
def test_lost_nodes_are_blamed_unless_most_are_lost_together(lost, expected):
    history = training()
    for replica in lost:
        history.at(60, Kind.AGENT_LOST, replica, step=1, index=0, host=f"node{replica + 1}")
        history.at(70, Kind.HOST_REMOVED, host=f"node{replica + 1}")
    assert failures(history.events) == expected


def test_health_check_blames_a_node_only_if_it_passes_somewhere():
    history = History(3).at(1, Kind.STEP_LAUNCHED, 1, step=1, pid=1)
    history.at(2, Kind.HOST_UNFIT, 1, step=1, host="node2", what="chekc: not found")
    assert failures(history.events) == [("", "program", 1)]
    assert failures(history.launch(3, 0).events) == [("node2", "health_check", 1)]


def test_straggler_is_blamed_unless_it_runs_the_first_rank():
    history = training().at(90, Kind.HOST_SLOW, 0, host="node1").at(90, Kind.HOST_SLOW, 2, host="node3")
    assert failures(history.events) == [("node3", "straggler", 1)]


def test_long_job_has_a_record_for_each_day():
    found = records(training().killed(9 * DAY, 1, **ECC).events, now=T0 + 20 * DAY)
    assert [len(record.failures) for record in found] == [0] * 9 + [1] + [0] * 11
    assert sum(seconds for record in found for seconds in record.usage.values()) == 20 * DAY


def test_requeued_job_repeats_nothing_and_its_wait_is_no_use():
    history = training().killed(100, 1, **ECC).ended(200, 75)
    history.at(900, Kind.RUN_STARTED, **history.events[0].data | {"session": "b"}).ended(950)
    first, second = records(history.events, now=T0 + 5000)
    assert first.run == second.run
    assert [(len(record.failures), *record.usage.values()) for record in (first, second)] == [(1, 200), (0, 50)]
