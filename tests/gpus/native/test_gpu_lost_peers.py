"""No call of a GPU communicator blocks when a peer is missing, and aborts leave nothing behind."""

import contextlib

import pytest

from slurm_ft.native import Aborted
from tests.gpus.native import toolchain
from tests.gpus.native.lost_peers import (
    check_aborts_during_setup,
    check_fifty_aborts,
    check_new_group_beside_abandoned_setup,
    check_new_group_beside_stuck_collective,
    check_stuck,
    growth,
    join_alone,
)
from tests.gpus.native.members import Members
from tests.support.waiting import wait_until


@pytest.fixture
def start(monkeypatch):
    def start_members(platform="rocm", count=2, **settings):
        environ = toolchain.gpu_environ(platform, FAKE_GPUS=count, FAKE_NCCL_OWN_DEVICE=1, **settings)
        environ["MALLOC_ARENA_MAX"] = "1"  # other arenas keep free memory, which would count as growth
        for name, value in environ.items():
            monkeypatch.setenv(name, value)
        return stack.enter_context(Members(platform, count))

    with contextlib.ExitStack() as stack:
        yield start_members


@toolchain.fake_and_real
def test_new_group_works_beside_an_abandoned_setup_and_an_abort_ends_that(start, platform):
    check_new_group_beside_abandoned_setup(start(platform))


@toolchain.fake_and_real
def test_late_peer_can_join_after_a_wait_has_timed_out(start, platform):
    members = start(platform)
    members.one(1, "create", "group", join_alone(members, "group"), 2)
    members.both("wait", "group")
    members.check_sum("group")


@pytest.mark.real_rocm
def test_setup_can_be_aborted_at_any_point(start):
    check_aborts_during_setup(start())


@pytest.mark.real_rocm
@pytest.mark.parametrize("stuck", ["setup", "collective"])
@pytest.mark.parametrize("closed", [False, True], ids=["open", "closed"])
def test_process_exits_beside_a_stuck_group(start, stuck, closed):
    members = start()
    if stuck == "setup":
        join_alone(members, "group")
    else:
        members.connect("group")
        members.one(0, "add", "group")
    if closed:
        members.one(0, "close", "group", 0)
    assert members.exit(0) == 0


@toolchain.fake_and_real
def test_split_without_a_peer_can_be_aborted(start, platform):
    members = start(platform)
    members.connect("parent")
    members.one(0, "split", "parent", "child", 0)
    check_stuck(members, "child")
    members.one(0, "abort", "child")
    members.both("abort", "parent")
    members.check_new_group()


@toolchain.fake_and_real
@pytest.mark.parametrize(("method", "argument", "ranks"), [("split", 0, 2), ("shrink", [2], 3)], ids=str)
def test_child_can_take_the_variable_of_its_parent(start, platform, method, argument, ranks):
    members = start(platform, ranks)
    members.connect("group", ranks)
    for rank in (0, 1):
        members.one(rank, method, "group", "group", argument)
    members.both("wait", "group")
    members.check_sum("group")


@pytest.mark.long
@pytest.mark.real_rocm
def test_collective_behind_a_split_waits_for_a_slow_peer(start):
    members = start()
    members.connect("parent")
    members.one(0, "split", "parent", "child", 0)
    members.send(0, ("add", "parent"))
    assert not members.pipes[0].poll(11)  # beyond BUSY_TIMEOUT in gpu.cpp
    members.one(1, "split", "parent", "child", 0)
    members.one(1, "add", "parent")
    members.receive(0)
    assert members.both("take_sum", "parent") == [11, 11]


@toolchain.fake_and_real
def test_idle_group_shrinks_after_a_kill(start, platform):
    members = start(platform, 3)
    members.connect("parent", 3)
    members.kill(2)
    members.one(0, "shrink", "parent", "child", [2])
    check_stuck(members, "child")
    members.one(1, "shrink", "parent", "child", [2])
    members.both("wait", "child")
    members.both("abort", "parent")
    members.check_sum("child")


@pytest.mark.real_rocm
def test_kill_causes_no_error_and_a_shrink_behind_the_stuck_collective_can_be_aborted(start):
    members = start(count=3)
    members.connect("parent", 3)
    members.kill(2)
    members.both("add", "parent")
    check_stuck(members, "parent")
    members.both("shrink", "parent", "child", [2])
    check_stuck(members, "child")
    members.both("abort", "parent")
    with pytest.raises(Aborted):
        members.one(0, "wait", "child")
    members.check_new_group()


def test_collective_that_blocks_to_connect_can_be_aborted(start):
    members = start(FAKE_NCCL_LAZY=1)
    members.connect("group")
    members.one(0, "abort_soon", "group")
    with pytest.raises(Aborted):
        members.one(0, "add", "group")
    members.check_new_group()


@pytest.mark.real_rocm
def test_new_group_beside_a_stuck_collective_connects_once_that_is_aborted(start):
    check_new_group_beside_stuck_collective(start())


@toolchain.fake_and_real
def test_fifty_aborts_and_new_groups_leak_nothing_of_the_bridge(start, platform):
    # ROCr 7.2 never calls amdgpu_bo_free for a buffer that it has shared within a node, also after a clean close:
    # https://github.com/ROCm/rocm-systems/pull/6151. These are exactly the four buffers of each of the two ranks.
    kept_by_rocr = {"descriptors_per_group": 8, "device_kib_per_group": 16 << 10} if toolchain.REAL_ROCM else {}
    check_fifty_aborts(start(platform), **kept_by_rocr)


@pytest.mark.real_rocm
def test_aborted_setups_leak_only_what_rccl_keeps(start):
    def cycle():
        join_alone(members, "group")
        members.one(0, "abort", "group")
        members.one(0, "close", "group")

    members = start(count=1)
    grown = growth(members, cycle, 10)
    wait_until(lambda: members.one(0, "is_idle"))
    # RCCL keeps the sleeping thread that serves the ID, and the sockets and memory of the incomplete communicator.
    assert grown["threads"] <= 2 + (10 if toolchain.REAL_ROCM else 0)
    assert grown["descriptors"] <= 2 + 10 * (10 if toolchain.REAL_ROCM else 1)
