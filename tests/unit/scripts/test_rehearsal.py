"""The rehearsal's analysis finds the goodput, the cost of each fault, lost intervals and unequal replicas."""

import pytest
from paced.analysis import Analysis, trained_tokens


def commit(t, sync_step, pid, **changes):
    row = {"kind": "commit", "t": t, "sync_step": sync_step, "pid": pid, "replica": pid % 10, "profile": {}}
    return row | {"work": 90, "steps": 20, "healed": False, "digest": str(sync_step)} | changes


def trace(**survivor):
    return [
        *(commit(100 * step, step, pid) for step in (1, 2) for pid in (0, 1)),
        {"kind": "fault", "t": 250, "replica": 1, "fault": "abort"},
        {"kind": "start", "t": 251},
        commit(310, 3, 0, **survivor),
        commit(310, 3, 11, healed=True, steps=1, profile={"setup": 2}),
        *(commit(410, 4, pid) for pid in (0, 11)),
        {"kind": "fault", "t": 450, "replica": 1, "fault": "link"},
        {"kind": "end", "t": 900},
    ]


def summary(**survivor):
    return Analysis(trace(**survivor), replicas=2, sync_steps=20).summary(every=200)


def test_a_fault_costs_the_survivors_stall_and_one_replicas_absence():
    result = summary()
    abort = result["costs"]["abort"]
    assert (result["sync_seconds"], result["share_outside_passes"]) == (10, 0.1)
    assert (abort["stall_seconds"], abort["absence_seconds"]) == (10, 100)
    assert abort["goodput"] == pytest.approx(300 / 420, abs=1e-4)
    assert abort["scaled_goodput"] == pytest.approx((16 * 190 - 100) / (16 * 200), abs=1e-4)
    assert result["costs"]["link"] is None
    assert (result["healthy_intervals_lost"], result["unplanned_restarts"], result["replicas_equal"]) == (0, 0, True)


def test_the_report_is_compared_with_the_work_that_reached_the_model():
    assert Analysis(trace(), 2, 20).compare({"percent": 99, "possible": 800}) == {"report": 0.99, "ranks": 0.85}
    assert trained_tokens([row for row in trace(steps=40) if row["kind"] == "commit"], 20) == 7 * 20 * 8


def test_damage_is_detected():
    assert summary(healed=True)["healthy_intervals_lost"] == 1
    assert summary(steps=40)["healthy_intervals_lost"] == 1
    assert not summary(digest="other")["replicas_equal"]
