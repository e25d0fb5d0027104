"""Checks of GPU communicators with a missing peer, which hold both within a node and between nodes."""

import contextlib
import time

import pytest

from slurm_ft.native import Aborted, NativeError, TimedOut
from tests.gpus.native import toolchain
from tests.support.waiting import wait_until

MOMENT = 1.0 if toolchain.REAL_ROCM else 0.05
"""Seconds in which a call usually gets to where it waits for its peers."""


def check_stuck(members, name, rank=0):
    with pytest.raises(TimedOut):
        members.one(rank, "wait", name, MOMENT)


def join_alone(members, name):
    group = members.one(0, "new_id")
    members.one(0, "create", name, group, 2)
    check_stuck(members, name)
    return group


def check_new_group_beside_abandoned_setup(members):
    group = join_alone(members, "old")
    members.check_new_group()

    members.one(0, "abort", "old")
    wait_until(lambda: members.one(0, "is_idle"))

    members.one(1, "create", "old", group, 2)  # too late
    with pytest.raises(NativeError):
        members.one(1, "wait", "old", MOMENT)
    with pytest.raises(Aborted):
        members.one(0, "wait", "old")
    members.both("close", "old", 0)
    members.check_new_group()


def check_aborts_during_setup(members):
    members.check_new_group()
    began = time.monotonic()
    members.connect("timed")
    duration = time.monotonic() - began
    for tenth in range(10):
        members.both("create", "group", members.one(0, "new_id"), 2)
        time.sleep(duration * tenth / 10)
        members.both("abort", "group")
        members.both("close", "group")
    members.check_new_group()


def check_new_group_beside_stuck_collective(members):
    members.connect("old")
    members.one(0, "add", "old")
    members.both("create", "new", members.one(0, "new_id"), 2)
    with contextlib.suppress(TimedOut):  # RCCL's setup may wait for the stuck kernel
        members.one(0, "wait", "new", 5 * MOMENT)
    members.both("abort", "old")
    members.both("wait", "new")
    members.check_sum("new")


def growth(members, cycle, count):
    """Returns by how much the usage of rank 0 grows in `count` cycles, after the libraries have filled their pools."""
    for _ in range(5):
        cycle()
    before = members.one(0, "usage")
    for _ in range(count):
        cycle()
    grown = {name: value - before[name] for name, value in members.one(0, "usage").items()}
    print(f"growth in {count} cycles: {grown}")
    return grown


def check_fifty_aborts(members, descriptors_per_group=0, device_kib_per_group=0):
    def cycle():
        members.connect("group")
        members.check_sum("group")
        members.one(0, "add", "group")
        members.both("abort", "group")
        members.both("close", "group")

    grown = growth(members, cycle, 50)
    assert grown["threads"] <= 2  # those of the last group may still be exiting
    assert grown["descriptors"] <= 50 * descriptors_per_group
    assert grown["device KiB"] <= 50 * device_kib_per_group
    assert grown["host KiB"] < 1024
