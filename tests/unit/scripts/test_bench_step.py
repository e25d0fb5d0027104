"""The step benchmark's counts and its model of a GPU, on synthetic timelines."""

import json

import pytest
from steps.queues import OnePool, PoolPerPriority
from steps.replay import Machine, Replay
from steps.timeline import LAYERS, RANKS, Timeline

PART_BYTES = 1000
FLOATS = "all-reduce of 250 elements of type 7"
MACHINE = Machine(forward=LAYERS, backward=2 * LAYERS, gradient_bytes=3, across=1, launch=0, collective=0, vote=0.5)
"""A layer takes 1 s forward and 2 s backward, and the whole gradient crosses nodes in 3 s."""


def call(kind, stream="default", value=0, host=0.0, text=""):
    return f"{kind}\t{stream}\t{value}\t{int(host * 1e9)}\t{text}"


@pytest.fixture
def timeline(tmp_path):
    def timeline(*calls):
        file = tmp_path / "timeline.tsv"
        header = json.dumps({"model_bytes": RANKS * PART_BYTES})
        file.write_text("\n".join([header, *[call("step"), call("forward"), *calls] * 4]))
        return Timeline(file)

    return timeline


def seconds(timeline, assignment=None):
    return Replay(timeline, MACHINE, assignment or PoolPerPriority(), is_sharded=True).step_seconds


def all_reduce_beside_a_layer(sender, waiter):
    """With the forward layer, these calls take 4 s if the all-reduce overlaps the backward layer, and otherwise 6 s."""
    return (
        call("record", value=1),
        call("wait", sender, value=1),
        call("across", sender, PART_BYTES, text=FLOATS),
        call("record", sender, value=2),
        call("wait", waiter, value=2),
        call("backward"),
        call("sync device"),
    )


def test_counts(timeline):
    counts = timeline(
        call("pass"),
        call("across", value=PART_BYTES // 4, text=FLOATS),
        call("within", value=PART_BYTES, text=FLOATS),
        call("pass end"),
        call("across", value=PART_BYTES // 2, text=FLOATS),
        call("across", value=8, text="all-reduce of 1 elements of type 4"),
        call("sync stream"),
        call("sync event"),
        call("vote"),
    ).counts()
    assert counts._asdict() == {"host_waits": 2, "rpcs": 1, "small_all_reduces": 1, "in_pass": 0.25, "after_pass": 0.5}


def test_host_costs_time_only_after_its_wait(timeline):
    work = call("kernel", host=0.25)
    tail = call("sync stream"), call("vote")
    assert seconds(timeline(call("backward"), work, *tail)) == pytest.approx(3.5)
    assert seconds(timeline(call("backward"), *tail, work)) == pytest.approx(3.75)


@pytest.mark.parametrize(
    ("waiter", "queues", "first", "expected"),
    [("0:0", 0, 0, 4), ("0:0", 2, 1, 4), ("0:0", 2, 0, 6), ("-1:1", 2, 0, 4)],
    ids=["own queue", "other queue", "shared queue", "high priority"],
)
def test_waiting_stream_holds_up_its_hardware_queue(timeline, waiter, queues, first, expected):
    recorded = timeline(*all_reduce_beside_a_layer("-1:0", waiter))
    assert seconds(recorded, PoolPerPriority(queues, first)) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("sender", "waiter", "queues", "expected"),
    [("-1:0", "-1:1", 2, 6), ("-1:0", "-1:1", 3, 4), ("0:0", "0:1", 3, 4), ("0:0", "0:0", 2, 4), ("0:0", "0:0", 1, 6)],
    ids=["high priority fills the pool", "a queue remains", "normal priority", "one other stream", "one queue"],
)
def test_one_pool_reserves_no_queue_for_the_default_stream(timeline, sender, waiter, queues, expected):
    recorded = timeline(*all_reduce_beside_a_layer(sender, waiter))
    for assignment in OnePool.assignments(queues):
        assert seconds(recorded, assignment) == pytest.approx(expected)


def test_stream_of_normal_priority_takes_the_queue_with_the_fewest_packets(timeline):
    backlog = [call("transfer")] * 10
    recorded = timeline(*backlog, *all_reduce_beside_a_layer("0:0", "0:1"))
    assert seconds(recorded, OnePool(2)) == pytest.approx(4)


@pytest.mark.parametrize(
    ("stream", "releases_at_once", "synchronizes", "moves"),
    [("0:0", False, False, False), ("0:0", False, True, True), ("0:0", True, False, True), ("-1:0", True, True, False)],
    ids=["not released", "released after a wait", "released at once", "high priority"],
)
def test_idle_stream_leaves_a_queue_that_has_become_busy(stream, releases_at_once, synchronizes, moves):
    queues = OnePool(2, releases_at_once=releases_at_once).queues([stream])
    queues.add(stream, now=0, after=0, seconds=1)
    for _ in range(2):
        queues.add("default", now=0, after=0, seconds=1)
    blocked_until = queues.add("0:1", now=0, after=100, seconds=0)  # in the first stream's queue, which is shorter
    if synchronizes:
        queues.on_synchronize(now=10)

    assert queues.add(stream, now=10, after=0, seconds=0) == (10 if moves else blocked_until)
