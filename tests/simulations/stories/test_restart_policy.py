"""Who is blamed for a failure, and how long a run waits, with the real Supervisor."""

import errno
import os

import pytest

from slurm_ft.controller.save_requests import save_request
from slurm_ft.core.events import Kind
from slurm_ft.core.known_errors import classify
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import State
from slurm_ft.core.timeouts import torchft_defaults
from tests.simulations.stories.restarts import BUG, ECC, EIO, fail, recover, traceback, training
from tests.support import rocm_messages
from tests.support.world import World


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (traceback(ECC), "gpu"),
        (traceback(ECC.replace("CUDA", "HIP")), "gpu"),
        (traceback("hipErrorECCNotCorrectable"), "gpu"),
        (rocm_messages.ECC_RESET, "gpu"),
        (rocm_messages.SRAM_ECC, "gpu"),
        (rocm_messages.POISON, "gpu"),
        (rocm_messages.PAGE_FAULT, ""),
        (rocm_messages.HANG_RESET, ""),
        (rocm_messages.HANG_RESET.replace("0x244c2120", "0x1eccf120"), ""),
        (traceback("RuntimeError: HIP error: unspecified launch failure"), ""),
        (traceback("RuntimeError: HIP error: an illegal memory access was encountered"), ""),
        (traceback("NCCL error: unhandled cuda error (run with NCCL_DEBUG=INFO for details)"), ""),
        (traceback("NCCL error: unhandled system error (run with NCCL_DEBUG=INFO for details)"), "network"),
        (traceback("NCCL error: remote process exited or there was a network error"), "network"),
        ("NET/IB: Got completion from peer 10.0.0.2<4711> with status=12 opcode=0 len=0 vendor err 129", "network"),
        *((traceback(f"OSError: {os.strerror(n)}"), "storage") for n in (errno.EIO, errno.ESTALE, errno.ESHUTDOWN)),
        (traceback("DistBackendError: NCCL error\nncclSystemError: System call failed"), "network"),
        (
            f"{traceback(EIO)}\nThe above was the direct cause of the following exception:\n\n{traceback(BUG)}",
            "storage",
        ),
        (f"{traceback(EIO)}retrying\n{traceback(BUG)}", ""),
        (traceback(BUG, source="errors['Stale file handle']"), ""),
        (traceback("RuntimeError: CUDA error: device-side assert triggered"), ""),
        (traceback("FileNotFoundError: [Errno 2] No such file or directory"), ""),
    ],
)
def test_known_errors_are_classified(text, cause):
    assert classify({"traceback": text}) == cause
    assert classify({"traceback": "".join(f"[rank3]: {line}\n" for line in text.splitlines())}) == cause


def cut(world, replica):
    r = world.replica(replica)
    world.take(Kind.AGENT_UNREACHABLE, replica, step=r.step, host=r.hosts[0], age=3.0)


@pytest.mark.parametrize(("error", "times"), [(ECC, 1), (BUG, 3), (EIO, 3)])
def test_a_failure_on_one_node_is_tried_on_a_spare(error, times):
    world = training(hosts=2, spares=2)
    for _ in range(times):
        assert world.replica(0).hosts == ("node0", "node1")
        fail(world, error)
    assert (world.code, world.replica(0).hosts) == (None, ("node0", "spare0"))
    assert world.supervisor.state.bad_hosts == (set() if error == EIO else {"node1"})
    world.restart()


@pytest.mark.parametrize("nodes", [(1, 1, 1, 1), (0, 1, 0)])
def test_a_bug_ends_the_run_quickly_and_no_node_is_blamed(nodes):
    world = training(hosts=2, spares=5)
    for index in nodes:
        fail(world, BUG, index, step=3)
    state = world.supervisor.state
    assert (world.code, state.bad_hosts, len(state.spares)) == (93, set(), 5)


def test_a_bad_gpu_without_a_spare_leaves_the_run_to_its_next_job():
    world = training(hosts=2)
    for _ in range(3):
        fail(world, ECC)
    assert (world.code, world.supervisor.state.bad_hosts) == (75, {"node1"})


@pytest.mark.parametrize("resumes", [False, True])
def test_a_storage_outage_is_retried_until_the_timeout(resumes):
    world = training(hosts=2, spares=2)
    began = world.now
    while world.code is None and world.now < began + 2000:
        if resumes:
            world.reach(0, 3)
        fail(world, EIO, step=3 if resumes else None)
    assert world.code == 1 and 900 <= world.now - began < 940
    assert world.replica(0).attempt < 40 and not world.supervisor.state.bad_hosts


def test_an_unreadable_file_ends_a_program_that_reports_no_step_numbers():
    world = World(hosts=2)
    world.join(0)
    while world.code is None and world.replica(0).attempt < 60:
        world.progress(0)
        fail(world, EIO)
    assert world.code == 1


def test_each_outage_has_its_own_timeout():
    world = training(hosts=2)
    for step in (10, 20, 30):
        world.reach(0, step)
        for _ in range(25):
            fail(world, EIO, step=step)
    assert world.code is None


def test_a_run_that_never_trained_does_not_wait():
    world = World(hosts=2)
    world.join(0)
    for _ in range(3):
        fail(world, EIO)
    assert world.code == 1


def test_budgets_refill_for_a_program_that_reports_nothing():
    world = World(hosts=2)
    world.join(0)
    for _ in range(20):
        world.wait(610.0)
        fail(world, BUG)
    assert (world.code, world.replica(0).step) == (None, 1)


def test_the_last_holders_of_the_state_are_not_replaced_by_spares():
    world = training(2, spares=2)
    cut(world, 0)
    cut(world, 1)
    world.wait(800.0)
    assert world.asked == {0: "end"}


@pytest.mark.parametrize("end", ["returns", "timeout", "removed"])
def test_below_min_replicas_the_run_pauses_and_saves_before_it_ends(end):
    world = training(2, policy=Policy(min_replicas=2))
    cut(world, 1)
    world.wait(116.0)
    assert not world.asked
    world.wait(2.0)
    world.exit(1)
    world.wait(700.0)
    assert [r.state for r in world.supervisor.state.replicas] == [State.TRAINING, State.PARKED]
    if end == "returns":
        world.take(Kind.HOST_RETURNED, host="node1")
        recover(world, 1)
        assert world.supervisor.state.running == {0: 1, 1: 2}
        return
    world.wait(80.0) if end == "timeout" else world.take(Kind.HOST_REMOVED, host="node1")
    save = {"id": world.supervisor.state.save.id, "attempt": 1}
    world.take(Kind.SAVE_ASKED, 0, **save, index=0, able=[0])
    assert world.supervisor.state.quorum_lowered
    world.phase(0, "checkpoint")
    world.wait(1000.0)
    assert not world.asked
    world.take(Kind.SAVED, 0, **save, rank=0, step=3)
    world.phase(0, "train")
    world.exit(0)
    assert [event.data["complete"] for event in world.recorded if event.kind is Kind.SAVE_ENDED] == [True]
    assert world.code == 75


def test_survivors_wait_for_a_quorum_longer_than_a_pause_lasts():
    assert torchft_defaults(Policy(min_replicas=2, outage_timeout=7200.0))["quorum_timeout"] == 3900 + 7200


def test_a_writer_that_fell_behind_finishes_its_checkpoint_and_the_run_does_not_exit_0():
    world = training(2)
    world.commit(1, 9)
    world.phase(1, "checkpoint")
    world.commit(0, 12)
    world.done(0)
    world.exit(0)
    world.wait(120.0)
    assert not world.asked
    world.phase(1, "train")
    world.settle()
    assert world.code == 1


def test_a_dead_spare_is_replaced_too():
    world = training(hosts=2, spares=2, policy=Policy(backoff=0.0))
    cut(world, 0)
    world.exit(0)
    world.refused(0)
    world.refused(0)
    assert world.replica(0).hosts == ("spare1", "node1")


def test_a_replica_that_has_just_finished_is_not_expected_to_save():
    world = World(2)
    world.up(0), world.up(1)
    world.done(0)
    assert save_request(world.supervisor.state, "stop", 60.0)["replicas"] == [1]


@pytest.mark.parametrize(("spares", "expected"), [(1, "node0"), (2, "spare1")])
def test_a_slow_node_is_not_replaced_by_one_that_an_earlier_job_found_bad(spares, expected):
    world = training(2, spares=spares, policy=Policy(replace_slow=True), bad_hosts=("spare0",))
    world.take(Kind.HOST_SLOW, host="node0", what="node0 is slow")
    world.take(Kind.MOVE_PROBED, 0, attempt=1, methods=[])
    world.wait(10)
    if expected != "node0":
        recover(world)
    assert not world.asked
    assert world.replica(0).hosts == (expected,)


@pytest.mark.parametrize("bad_hosts", [(), ("spare0",)])
def test_a_storage_outage_does_not_move_a_replica_to_a_bad_node(bad_hosts):
    world = training(hosts=2, spares=1, bad_hosts=bad_hosts)
    for _ in range(6):
        fail(world, EIO)
    assert (world.code, world.replica(0).hosts) == (None, ("node0", "node1" if bad_hosts else "spare0"))
