"""Per-rank functions of the collective tests. They run in subprocesses and send their results through a pipe."""

import array
import os
import random
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from slurm_ft.native import Communicator, Library, NativeError, unique_id
from tests.gpus.native.groups import open_library

Pipe = Connection
TIMEOUT = 60.0


def in_group(
    rank: int,
    pipe: Pipe,
    library_args: tuple[str, str],
    group: bytes | None,
    ranks: int,
    body: Callable[..., Any],
    rest: tuple[Any, ...],
) -> None:
    """Joins the group and sends the result of `body`. Without `group`, rank 0 sends a new ID, and all receive it."""
    library = open_library(*library_args)
    if group is None and rank == 0:
        pipe.send(unique_id(library))
    device = 0 if library.platform == "host" else rank
    try:
        with Communicator.create(library, group or pipe.recv(), rank, ranks, device) as comm:
            comm.wait(TIMEOUT)
            pipe.send(body(library, comm, rank, ranks, pipe, *rest))
            pipe.poll(TIMEOUT)  # stay until the test is done with this rank
    except BaseException as error:
        pipe.send(error if isinstance(error, NativeError) else RuntimeError(repr(error)))
        raise


def reductions(_: Library, comm: Communicator, rank: int, ranks: int, __: Pipe, seed: int) -> list[bytes]:
    """Many sizes, types and reductions, one after the other without waiting in between."""
    rng = random.Random(seed)
    results = []
    for _number in range(40):
        count = rng.choice([0, 1, 2, 15, 16, 17, 1000, 65536, 65537, 200_000])
        kind = rng.choice("bBiIqQfd")
        reduction = rng.choice(["sum", "product", "max", "min"])
        data = array.array(kind, [(rank + 1) * (1 + i % 3) for i in range(count)])
        comm.all_reduce(data, reduction=reduction)
        comm.broadcast(data, root=rng.randrange(ranks))
        results.append(data)
    comm.wait(TIMEOUT)
    return [data.tobytes() for data in results]


def one_reduction(_: Library, comm: Communicator, rank: int, ranks: int, __: Pipe, count: int) -> list[float]:
    data = array.array("f", [float(rank + 1)] * count)
    comm.all_reduce(data)
    comm.wait(TIMEOUT)
    return [data[0], data[-1]]


def first_error(comm: Communicator, data: Any) -> tuple[str, str, float]:
    """Runs all-reduces until one fails. Returns the error's class name, message and time."""
    try:
        for _ in range(1_000_000):
            comm.all_reduce(data)
            comm.wait(TIMEOUT)
    except NativeError as error:
        return type(error).__name__, error.message, time.monotonic()
    return "nothing", "", 0.0


def reduce_until_error(
    _: Library, comm: Communicator, rank: int, ranks: int, pipe: Pipe, idle: tuple[int, ...]
) -> tuple[str, str, float]:
    """Sends the pid, then runs all-reduces until one fails. Ranks in `idle` only wait."""
    pipe.send(os.getpid())
    if rank in idle:
        pipe.poll(TIMEOUT)
        return "idle", "", 0.0
    return first_error(comm, array.array("f", [1.0] * 100_000))


def shrink_after_error(
    library: Library, comm: Communicator, rank: int, ranks: int, pipe: Pipe, lost: int
) -> tuple[str, list[float]]:
    """Continues in a smaller group after a peer is lost."""
    pipe.send(os.getpid())
    if rank == lost:
        pipe.poll(TIMEOUT)
    name, *_ = first_error(comm, array.array("f", [1.0] * 1000))
    with comm.shrink([lost]) as smaller:
        smaller.wait(TIMEOUT)
        return name, one_reduction(library, smaller, rank, ranks, pipe, 100)


def split_by_parity(library: Library, comm: Communicator, rank: int, ranks: int, pipe: Pipe) -> Any:
    """Even ranks form a group in reverse order, odd ones get none; then the same again, all in one."""
    child = comm.split(-1 if rank % 2 else 7, key=-rank)
    comm.wait(TIMEOUT)
    result: list[Any] = [None]
    if child is not None:
        with child:
            child.wait(TIMEOUT)
            data = array.array("i", [rank])
            child.broadcast(data, root=0)
            child.wait(TIMEOUT)
            result = [data[0]]
    again = comm.split(0, key=rank)
    assert again is not None
    with again:
        again.wait(TIMEOUT)
        result += one_reduction(library, again, rank, ranks, pipe, 3)
    return result


def different_calls(_: Library, comm: Communicator, rank: int, ranks: int, pipe: Pipe) -> tuple[str, str, float]:
    data = array.array("f", [1.0] * (10 + rank))
    return first_error(comm, data)


def skips_one(_: Library, comm: Communicator, rank: int, ranks: int, pipe: Pipe) -> tuple[str, str, float]:
    data = array.array("f", [1.0] * 10)
    if rank == 0:
        comm.broadcast(array.array("f", [1.0] * 10))
    return first_error(comm, data)
