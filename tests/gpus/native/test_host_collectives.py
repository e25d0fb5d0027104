"""Shared-memory collectives return correct results, and fail instead of hanging when a peer misbehaves."""

import array
import functools
import os
import random
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from slurm_ft.native import (
    Aborted,
    Communicator,
    InvalidUse,
    Library,
    Memory,
    PeerLost,
    TimedOut,
    Unsupported,
    unique_id,
)
from tests.gpus.native import ranks as body
from tests.gpus.native.groups import Ranks
from tests.support.waiting import wait_until

MODULUS = {"b": 8, "B": 8, "i": 32, "I": 32, "q": 64, "Q": 64}


def start(host: Library, count: int, function: Callable[..., Any], *rest: Any) -> Ranks:
    library_args = (str(host.path.parent), host.platform)
    return Ranks(count, body.in_group, library_args, unique_id(host), count, function, rest)


def expected(kind: str, values: list[list[float]], reduction: str) -> bytes:
    """Computes the reduction in Python, with C's integer wraparound."""
    result = array.array(kind)
    for column in zip(*values, strict=True):
        value: Any = {"max": max, "min": min, "sum": sum}.get(
            reduction, lambda c: functools.reduce(lambda a, b: a * b, c)
        )(column)
        if kind in MODULUS:
            value %= 1 << MODULUS[kind]
            if kind.islower() and value >= 1 << (MODULUS[kind] - 1):
                value -= 1 << MODULUS[kind]
        result.append(value)
    return result.tobytes()


@pytest.mark.parametrize("count", [1, 2, 3])
def test_results_are_correct_and_identical_on_all_ranks(host: Library, count: int) -> None:
    with start(host, count, body.reductions, 5) as ranks:
        results = ranks.receive_all()
    rng = random.Random(5)
    for number, got in enumerate(zip(*results, strict=True)):
        size = rng.choice([0, 1, 2, 15, 16, 17, 1000, 65536, 65537, 200_000])
        kind = rng.choice("bBiIqQfd")
        reduction = rng.choice(["sum", "product", "max", "min"])
        rng.randrange(count)
        period = [[(rank + 1) * (1 + i % 3) for i in range(min(size, 3))] for rank in range(count)]
        pattern = expected(kind, period, reduction)
        step = array.array(kind).itemsize
        whole = (pattern * (size // 3 + 1))[: size * step] if size >= 3 else pattern
        assert set(got) == {whole}, f"operation {number}: {size} {kind} {reduction}"


def test_bfloat16_is_rounded_to_nearest(host: Library) -> None:
    torch = pytest.importorskip("torch")
    one, two = pair(host)
    with one, two:
        left = torch.randn(1000).bfloat16()
        right = torch.randn(1000).bfloat16()
        wanted = left + right
        one.all_reduce(left)
        two.all_reduce(right)
        one.wait()
        two.wait()
        assert torch.equal(left, wanted) and torch.equal(right, wanted)


def pair(host: Library) -> tuple[Communicator, Communicator]:
    """Returns two connected ranks in this process. Each has its own thread, so they act like two processes."""
    group = unique_id(host)
    one = Communicator.create(host, group, 0, 2)
    two = Communicator.create(host, group, 1, 2)
    one.wait()
    two.wait()
    return one, two


def test_create_does_not_block(host: Library) -> None:
    group = unique_id(host)
    with Communicator.create(host, group, 1, 2) as early:
        assert not early.ready()
        with pytest.raises(TimedOut):
            early.wait(0.01)
        with pytest.raises(InvalidUse, match="still being set up"):
            early.all_reduce(bytearray(4))
        with Communicator.create(host, group, 0, 2) as late:
            early.wait()
            late.wait()
            assert early.ready() and late.ready()


def test_out_of_place_leaves_the_input(host: Library) -> None:
    one, two = pair(host)
    with one, two:
        data = array.array("i", [1, 2])
        out = array.array("i", [0, 0])
        other = array.array("i", [10, 20])
        one.all_reduce(data, out)
        two.all_reduce(other)
        one.wait()
        two.wait()
        assert (list(data), list(out), list(other)) == ([1, 2], [11, 22], [11, 22])


def test_an_operation_that_a_peer_never_joins_times_out_and_can_be_aborted(host: Library) -> None:
    one, two = pair(host)
    with one, two:
        data = bytearray(8)
        one.all_reduce(data)
        with pytest.raises(TimedOut):
            one.wait(0.01)
        assert not one.ready()
        one.abort()
        with pytest.raises(Aborted):
            one.wait()
        with pytest.raises(Aborted):
            one.all_reduce(data)
        with pytest.raises(Aborted):
            one.shrink([1])
        two.all_reduce(bytearray(8))
        with pytest.raises(PeerLost, match=r"rank 0 .* has aborted"):
            two.wait()


def test_abort_from_another_thread_wakes_a_wait(host: Library) -> None:
    one, two = pair(host)
    with one, two:
        one.all_reduce(bytearray(8))
        caught: list[BaseException] = []

        def waits() -> None:
            try:
                one.wait(60)
            except Aborted as error:
                caught.append(error)

        waiter = threading.Thread(target=waits)
        waiter.start()
        one.abort()
        waiter.join(30)
        assert len(caught) == 1


def test_abort_ends_an_incomplete_rendezvous(host: Library) -> None:
    for rank in (0, 1):
        with Communicator.create(host, unique_id(host), rank, 2) as lonely:
            lonely.abort()
            with pytest.raises(Aborted):
                lonely.wait()


def test_a_peer_that_left_is_named(host: Library) -> None:
    one, two = pair(host)
    with one:
        two.close()
        one.all_reduce(bytearray(8))
        with pytest.raises(PeerLost, match=r"rank 1 .* has left"):
            one.wait()


def test_data_from_a_closed_peer_stays_valid(host: Library) -> None:
    one, two = pair(host)
    with one:
        data = bytearray(b"\x01")
        two.all_reduce(bytearray(b"\x02"))
        one.all_reduce(data)
        two.close()
        one.wait()
        assert data == b"\x03"


def test_a_killed_peer_is_seen_by_all_that_wait_for_it(host: Library) -> None:
    """Rank 2 only sits there and is killed; it stays a zombie until the end, which must not hide its death."""
    with start(host, 3, body.reduce_until_error, (2,)) as ranks:
        pids = ranks.receive_all()
        killed = time.monotonic()
        ranks.kill(2)
        for rank in (0, 1):
            name, message, seen = ranks.receive(rank)
            assert name == "PeerLost"
            assert f"rank 2 (process {pids[2]}) died" in message
            # The target is 50 ms, which scripts/bench/native measures. This bound allows for a busy machine.
            assert killed < seen < killed + 5


def test_a_peer_killed_in_the_middle_of_reductions_is_seen(host: Library) -> None:
    with start(host, 2, body.reduce_until_error, ()) as ranks:
        ranks.receive_all()
        ranks.kill(0)
        assert ranks.receive(1)[0] == "PeerLost"


def test_survivors_shrink_after_a_peer_is_killed(host: Library) -> None:
    with start(host, 3, body.shrink_after_error, 1) as ranks:
        ranks.receive_all()
        ranks.kill(1)
        for rank in (0, 2):
            assert ranks.receive(rank) == ("PeerLost", [4.0, 4.0])


def test_split(host: Library) -> None:
    with start(host, 3, body.split_by_parity) as ranks:
        results = ranks.receive_all()
    # Keys are reversed, so the old rank 2 is the first of the even ones; then 1 + 2 + 3 over all.
    assert results == [[2, 6.0, 6.0], [None, 6.0, 6.0], [2, 6.0, 6.0]]


@pytest.mark.parametrize("function", [body.different_calls, body.skips_one])
def test_ranks_in_different_operations_get_an_error(host: Library, function: Callable[..., Any]) -> None:
    with start(host, 2, function) as ranks:
        errors = {ranks.receive(rank)[0] for rank in (0, 1)}
    assert "InvalidUse" in errors and errors <= {"InvalidUse", "PeerLost"}


def test_duplicate_rank_is_rejected(host: Library) -> None:
    group = unique_id(host)
    with Communicator.create(host, group, 0, 3) as zero:
        twins = [Communicator.create(host, group, 1, 3) for _ in range(2)]
        with pytest.raises(InvalidUse, match="two processes joined as rank 1"):
            zero.wait()
        for twin in twins:
            twin.close(0)


def test_idle_connection_does_not_block_the_rendezvous(host: Library) -> None:
    import socket

    group = unique_id(host)
    with (
        Communicator.create(host, group, 0, 2) as zero,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as stranger,
    ):
        address = b"\0slurm-ft-native-" + group[8:24].hex().encode()
        wait_until(lambda: stranger.connect_ex(address) == 0, what="rank 0 listens")
        with Communicator.create(host, group, 1, 2) as one:
            zero.wait()
            one.wait()


@pytest.mark.serial  # /dev/shm is shared with all other tests
def test_nothing_is_left_in_shared_memory(host: Library) -> None:
    before = set(os.listdir("/dev/shm"))
    one, two = pair(host)
    # Other processes may remove their files meanwhile.
    assert not set(os.listdir("/dev/shm")) - before
    one.close()
    two.close()


def test_descriptors_and_threads_are_released(host: Library) -> None:
    earlier = set(os.listdir("/proc/self/task"))  # those of the last test may still be ending

    def held() -> tuple[int, int]:
        return len(os.listdir("/proc/self/fd")), len(set(os.listdir("/proc/self/task")) - earlier)

    before = held()
    for _ in range(5):
        one, two = pair(host)
        one.close()
        two.close()
    forgotten = Communicator.create(host, unique_id(host), 0, 2)
    forgotten = Communicator.create(host, unique_id(host), 1, 2)
    del forgotten
    # /proc shows a thread for a moment after pthread_join has seen its end.
    wait_until(lambda: held() == before, what=f"{before} descriptors and threads")


def test_misuse_raises(host: Library) -> None:
    with Memory.create(host, 8) as memory, Communicator.create(host, unique_id(host), 0, 1) as comm:
        comm.wait()
        with pytest.raises(InvalidUse, match="writable"):
            comm.all_reduce(b"read only")
        with pytest.raises(InvalidUse, match="not a buffer"):
            comm.all_reduce(7)
        with pytest.raises(InvalidUse, match="differ"):
            comm.all_reduce(bytearray(4), bytearray(5))
        with pytest.raises(InvalidUse, match="unknown reduction"):
            comm.all_reduce(bytearray(4), reduction="average")
        with pytest.raises(InvalidUse, match="root 1 is out of range for 1"):
            comm.broadcast(bytearray(4), root=1)
        with pytest.raises(InvalidUse):
            comm.shrink([0])
        with pytest.raises(InvalidUse):
            comm.split(-2)
        with pytest.raises(InvalidUse):
            comm.wait(-1)
        with pytest.raises(Unsupported, match="float16"):
            comm.all_reduce(memory.region("float16"))
    with pytest.raises(InvalidUse, match="already closed"):
        comm.ready()
    with pytest.raises(InvalidUse, match="already closed"):
        comm.close()


@pytest.mark.parametrize(("rank", "count"), [(-1, 1), (1, 1), (0, 0), (0, 1 << 40)])
def test_invalid_rank_or_world_size_is_rejected(host: Library, rank: int, count: int) -> None:
    with pytest.raises(InvalidUse):
        Communicator.create(host, unique_id(host), rank, count)


def test_invalid_group_id_is_rejected(host: Library) -> None:
    for group in (bytes(128), b"short"):
        with pytest.raises(InvalidUse):
            Communicator.create(host, group, 0, 1)


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_forked_child_exits_without_affecting_the_communicator(host: Library) -> None:
    """Finalizers in a forked child must not wait for the worker thread, which exists only in the parent."""
    one, two = pair(host)
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            one.close(0)
            del two
            code = 0
        finally:
            os._exit(code)
    ended = wait_until(lambda: os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG), what="the child exits")
    assert (ended.si_code, ended.si_status) == (os.CLD_EXITED, 0)
    data = bytearray(b"\x01")
    one.all_reduce(data)
    two.all_reduce(bytearray(b"\x01"))
    one.wait()
    two.wait()
    assert data == b"\x02"
    one.close()
    two.close()
