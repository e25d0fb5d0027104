"""When snapshots are taken and where they fit, in simulated time and memory."""

import itertools
import random

import pytest

from slurm_ft.keeper.protocol import Room
from slurm_ft.train.single_replica.memory.schedule import MemoryRequest, SnapshotSchedule, SnapshotStatus, decide_budget

GB = 10**9


def simulate(steps, step_seconds, duration, checkpoint_every=0):
    """Returns the start and the duration of each snapshot, the time at the end, and the number of meetings.

    `step_seconds` and `duration` are functions of the step.
    """
    schedule = SnapshotSchedule(None)
    schedule.estimate(GB, None)
    taken = []
    now = ended_at = met_at = 0.0
    checkpoint_at = float("-inf")
    met_step = meetings = 0
    is_unconfirmed = False
    for step in range(1, steps + 1):
        now += step_seconds(step)
        if schedule.is_meeting_due(step):
            meetings += 1
            status = SnapshotStatus(
                running=now - taken[-1][0] if now < ended_at else None,
                duration=taken[-1][1] if taken else 0.0,
                since_snapshot=now - ended_at,
                since_checkpoint=now - checkpoint_at,
                step_seconds=(now - met_at) / (step - met_step),
            )
            met_at, met_step = now, step
            if is_unconfirmed and status.running is None:
                is_unconfirmed = False
                schedule.measure(status)
            if schedule.decide(step, status):
                assert now >= ended_at  # or the step would wait
                schedule.meet_next_step()
                taken.append((now, duration(step)))
                ended_at = sum(taken[-1])
                is_unconfirmed = True
        schedule.commits += 1
        if checkpoint_every and step % checkpoint_every == 0:
            checkpoint_at = now
    return taken, now, meetings


@pytest.mark.parametrize("seed", range(20))
def test_each_snapshot_costs_under_half_a_percent_of_the_time_until_the_next(seed):
    rng = random.Random(seed)
    typical = 10 ** rng.uniform(-1, 1)
    taken, _, _ = simulate(
        10_000,
        step_seconds=lambda step: typical * 10 ** rng.uniform(-1, 1),
        duration=lambda step: typical * 10 ** rng.uniform(-3, 1),
    )
    assert len(taken) > 5
    for (start, duration), (next_start, _) in itertools.pairwise(taken):
        assert duration < 0.005 * (next_start - start)


@pytest.mark.parametrize(("duration", "interval"), [(0.001, 1), (0.1, 26), (4.0, 1004)])
def test_snapshots_are_no_rarer_than_their_cost_demands(duration, interval):
    taken, _, _ = simulate(3000, lambda step: 1.0, lambda step: duration)
    assert taken[0][0] == 125  # 1 GB is assumed to take half a second
    assert taken[2][0] - taken[1][0] == interval


def test_meetings_are_rare_between_snapshots():
    _, _, meetings = simulate(10_000, lambda step: 1.0, lambda step: 4.0)
    assert meetings < 200


def test_more_frequent_checkpoints_leave_no_snapshot():
    assert simulate(5000, lambda step: 1.0, lambda step: 0.5, checkpoint_every=100)[0] == []


def test_one_slow_copy_does_not_end_the_snapshots():
    taken, _, _ = simulate(10_000, lambda step: 1.0, lambda step: 20.0 if step == 251 else 0.5, checkpoint_every=1000)
    assert [start for start, _ in taken[:4]] == [125, 251, 5271, 5397]


@pytest.mark.parametrize(("second", "starts"), [(0.5, [125, 5145, 5271]), (20.0, [125, 5145])])
def test_slow_first_copy_is_measured_once_more(second, starts):
    taken, _, _ = simulate(
        20_000, lambda step: 1.0, lambda step: 20.0 if step == 125 else second, checkpoint_every=1000
    )
    assert [start for start, _ in taken[:3]] == starts


def test_fixed_interval_meets_only_for_its_steps():
    schedule = SnapshotSchedule(4)
    assert not schedule.decide(1, SnapshotStatus())
    assert [step for step in range(2, 13) if schedule.is_meeting_due(step)] == [4, 8, 12]
    assert schedule.decide(4, SnapshotStatus())


def test_snapshot_counts_only_if_all_ranks_have_taken_it():
    first = SnapshotStatus(unconfirmed="a", duration=1.0, since_snapshot=9.0)
    second = SnapshotStatus(running=0.0, unconfirmed="a", duration=3.0, since_snapshot=7.0)
    assert SnapshotStatus.of_all([first, second]) == second
    assert SnapshotStatus.of_all([first, SnapshotStatus()]).unconfirmed == ""


def requests(available, sizes=(10, 10), machines="ab", held=0, reusable=0, copies=2):
    """Two nodes with one rank each."""
    rooms = [Room(machine, free, held, reusable, copies) for machine, free in zip(machines, available, strict=True)]
    return [MemoryRequest(f"node{number}", size, rooms[number]) for number, size in enumerate(sizes)]


@pytest.mark.parametrize(
    ("given", "copies", "shortage"),
    [
        (requests([80, 80]), 2, ""),
        (requests([80, 79]), 1, "they need 40 B on node1, more than half of its free memory (79 B)"),
        (requests([40, 1000]), 1, "they need 40 B on node0, more than half of its free memory (40 B)"),
        (requests([1000, 39]), 0, "they need 20 B on node1, more than half of its free memory (39 B)"),
        (requests([40, 40], copies=1), 1, ""),
        (requests([43, 80], sizes=(1, 10)), 1, "they need 22 B on node0, more than half of its free memory (43 B)"),
        (requests([160, 160], machines="aa"), 2, ""),
        (requests([160, 159], machines="aa"), 1, "they need 80 B on node0, more than half of its free memory (159 B)"),
        (requests([40, 40], held=40, reusable=40), 2, ""),
        (requests([79, 79], held=40), 0, "they need 60 B on node0, more than half of its free memory (119 B)"),
    ],
)
def test_most_copies_that_fit_in_half_of_every_machine(given, copies, shortage):
    assert decide_budget(given) == (copies, shortage)


def test_ranks_of_a_node_share_its_memory():
    assert [decide_budget(4 * requests([free, free])).copies for free in (320, 319, 159)] == [2, 1, 0]
