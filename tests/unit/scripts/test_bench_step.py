"""The step benchmark's counts and its model of a GPU, on synthetic timelines."""

import json

import pytest
from steps.replay import Machine, Queues, Replay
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


def seconds(timeline, queues=0, first=0):
    return Replay(timeline, MACHINE, Queues(queues, first), is_sharded=True).step_seconds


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
    recorded = timeline(
        call("record", value=1),
        call("wait", "-1:0", value=1),
        call("across", "-1:0", PART_BYTES, text=FLOATS),
        call("record", "-1:0", value=2),
        call("wait", waiter, value=2),
        call("backward"),
        call("sync device"),
    )
    assert seconds(recorded, queues, first) == pytest.approx(expected)
