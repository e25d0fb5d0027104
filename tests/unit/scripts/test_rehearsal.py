"""The rehearsal's analysis finds lost intervals, unequal replicas and the survivors' waiting time."""

from paced.analysis import summarize


def commit(t, sync_step, pid, **changes):
    row = {"kind": "commit", "t": t, "sync_step": sync_step, "pid": pid, "replica": pid % 10}
    return row | {"work": 100, "steps": 20, "healed": False, "digest": str(sync_step)} | changes


def trace(**survivor):
    return [
        *(commit(110 * step, step, pid) for step in (1, 2) for pid in (0, 1)),
        {"kind": "fault", "t": 250, "replica": 1},
        {"kind": "start", "t": 251},
        commit(337, 3, 0, **survivor),
        commit(337, 3, 11, healed=True, steps=1),
        {"kind": "recovered", "t": 338},
    ]


def test_cost_is_the_time_beyond_an_undisturbed_interval():
    result = summarize(trace(), 20)
    assert (result["sync_seconds"], result["survivor_seconds_per_fault"]) == (10, 7)
    assert (result["healthy_intervals_lost"], result["unplanned_restarts"], result["replicas_equal"]) == (0, 0, True)


def test_damage_is_detected():
    assert summarize(trace(healed=True), 20)["healthy_intervals_lost"] == 1
    assert summarize(trace(steps=40), 20)["healthy_intervals_lost"] == 1
    assert not summarize(trace(digest="other"), 20)["replicas_equal"]
