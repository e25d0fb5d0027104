"""RCCL between nodes, where its proxy threads carry the data through sockets."""

import contextlib
import os
import signal

import numpy
import pytest

from slurm_ft.native import Communicator, Memory, PeerLost, load, unique_id
from tests.gpus.native import lost_peers
from tests.gpus.native.groups import LIMIT, Ranks
from tests.gpus.native.members import Members, serve

pytestmark = [pytest.mark.real_rocm, pytest.mark.compares]

REDUCTIONS = {"sum": numpy.add, "product": numpy.multiply, "max": numpy.maximum, "min": numpy.minimum}
SEVERAL_ROUNDS = 4_000_001
"""So many 32-bit elements fill the buffers of both channels more than once, and leave a remainder."""


def serve_on_own_node(rank, pipe, platform):
    os.environ["NCCL_HOSTID"] = f"node{rank}"
    serve(rank, pipe, platform)


class Nodes(Members):
    def __init__(self, platform, count):
        Ranks.__init__(self, count, serve_on_own_node, platform)


@pytest.fixture
def start():
    with contextlib.ExitStack() as stack:
        yield lambda platform="rocm", count=2: stack.enter_context(Nodes(platform, count))


def compare_collectives(rank, pipe, nodes):
    os.environ["NCCL_HOSTID"] = nodes[rank]
    library = load("rocm")
    if rank == 0:
        pipe.send(unique_id(library))
    random = numpy.random.default_rng(0)
    wrong = []
    with Communicator.create(library, pipe.recv(), rank, len(nodes), rank) as group:
        group.wait(LIMIT)

        def result_of(collective, values, **options):
            with Memory.create(library, values.nbytes, rank) as memory:
                memory.write(values.tobytes())
                collective(memory.region(values.dtype.name), **options)
                group.wait(LIMIT)
                return memory.read()

        for dtype, length in (("int8", 1), ("float32", 1000), ("int64", 70_000), ("int32", SEVERAL_ROUNDS)):
            inputs = random.integers(-100, 100, (len(nodes), length)).astype(dtype)
            for name, function in REDUCTIONS.items():
                expected = function.reduce(inputs, dtype=dtype).tobytes()
                if result_of(group.all_reduce, inputs[rank], reduction=name) != expected:
                    wrong.append((name, dtype))
            if result_of(group.broadcast, inputs[rank], root=1) != inputs[1].tobytes():
                wrong.append(("broadcast", dtype))
    pipe.send(wrong)


def test_results_of_three_ranks_on_two_nodes(monkeypatch, tmp_path):
    monkeypatch.setenv("NCCL_DEBUG", "INFO")
    monkeypatch.setenv("NCCL_DEBUG_FILE", f"{tmp_path}/%p.log")
    with Ranks(3, compare_collectives, ("node0", "node0", "node1")) as ranks:
        group = ranks.receive(0)
        for rank in range(3):
            ranks.send(rank, group)
        assert ranks.receive_all() == [[], [], []]
    log = "".join(path.read_text() for path in tmp_path.glob("*.log"))
    assert "via NET/Socket" in log
    assert "via P2P" in log


def test_killed_peer_causes_an_error(start):
    members = start(count=3)
    members.connect("old", 3)
    members.both("add", "old")
    members.kill(2)
    with pytest.raises(PeerLost):
        members.one(0, "wait", "old")  # it receives from rank 2
    members.both("abort", "old")
    members.check_new_group()


def test_abort_does_not_wait_for_a_silent_node(start):
    members = start(count=3)
    members.connect("old", 3)
    os.kill(members.pid(2), signal.SIGSTOP)
    members.both("add", "old")
    lost_peers.check_stuck(members, "old")
    members.both("abort", "old")
    members.check_new_group()


def test_setup_can_be_aborted_at_any_point(start):
    lost_peers.check_aborts_during_setup(start())


def test_new_group_beside_an_abandoned_setup(start):
    lost_peers.check_new_group_beside_abandoned_setup(start("rocm"))


def test_new_group_beside_a_stuck_collective(start):
    lost_peers.check_new_group_beside_stuck_collective(start())


def test_fifty_aborts_and_new_groups_leak_nothing(start):
    lost_peers.check_fifty_aborts(start())
