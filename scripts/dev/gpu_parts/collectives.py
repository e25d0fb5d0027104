"""Checks RCCL or NCCL through the native library: results, a stuck collective, and a killed peer."""

from __future__ import annotations

import os
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from gpu_parts.common import MIB, Children, Needs, ensure, part, rate

from slurm_ft.native import (
    Aborted,
    Communicator,
    Feature,
    Library,
    Memory,
    NativeError,
    PeerLost,
    TimedOut,
    load,
    unique_id,
)


def parse_selected_network(log: str) -> str:
    """Returns the network named in an NCCL_DEBUG=INFO log, such as `Socket` or `IB`, or '' if there is none.

    The libfabric provider is appended if the log names one, as in `AWS Libfabric (cxi)`.
    """
    networks = re.findall(r"Using network (.+?)\s*$", log, re.MULTILINE)
    provider = re.findall(r"[Ss]elected [Pp]rovider is ([\w;-]+)", log)
    if not networks:
        return ""
    return f"{networks[-1]} ({provider[-1]})" if provider else str(networks[-1])


def collectives(library: Library) -> None:
    if Feature.COLLECTIVES not in library.features:
        raise Needs("; ".join(library.describe()), "RCCL or NCCL")


def ranks_of(name: str) -> int:
    library = load(name)
    collectives(library)
    count = 2 if name == "host" else library.device_count()
    if count < 2:
        raise Needs("two GPUs are needed, but there is only one")
    return min(count, 8)


def member(rank: int, pipe: Connection, body: Callable[..., None], name: str, count: int, *arguments: Any) -> None:
    """Runs one rank. Rank 0 creates the group id and must stay alive, because it hosts the rendezvous."""
    if rank == 0:
        pipe.send(unique_id(load(name)))
    body(rank, pipe, name, pipe.recv(), count, *arguments)


class Group(Children):
    """Ranks that run `body(rank, pipe, name, id, count, ...)`, with a GPU each."""

    def __init__(self, name: str, count: int, body: Callable[..., None], *arguments: Any) -> None:
        super().__init__(count, member, (body, name, count, *arguments))

    def __enter__(self) -> Group:
        super().__enter__()
        group_id = self.receive(0)
        for pipe in self.pipes:
            pipe.send(group_id)
        return self


def device(name: str, rank: int) -> int:
    return 0 if name == "host" else rank


def join(name: str, group_id: bytes, rank: int, count: int) -> Communicator:
    comm = Communicator.create(load(name), group_id, rank, count, device=device(name, rank))
    comm.wait(120)
    return comm


def reduce_often(rank: int, pipe: Connection, name: str, group_id: bytes, count: int, size: int) -> None:
    with (
        join(name, group_id, rank, count) as comm,
        Memory.create(load(name), size, device=device(name, rank)) as memory,
    ):
        memory.write(b"\x01\x00\x00\x00" * (size // 4))
        region = memory.region("int32")
        comm.all_reduce(region)
        comm.wait(120)
        ensure(int.from_bytes(memory.read(4), sys.byteorder) == count, "a wrong sum")
        begin = time.perf_counter()
        for _ in range(10):
            comm.all_reduce(region)
        comm.wait(120)
        pipe.send((time.perf_counter() - begin) / 10)


@part
def all_reduce(name: str, size: int) -> str:
    count = ranks_of(name)
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_FILE=f"{folder}/%p")
        try:
            with Group(name, count, reduce_often, size) as ranks:
                slowest = max(ranks.receive(rank) for rank in range(count))
        finally:
            del os.environ["NCCL_DEBUG"], os.environ["NCCL_DEBUG_FILE"]
        logs = "".join(path.read_text(errors="replace") for path in Path(folder).iterdir())
    network = parse_selected_network(logs) or "unknown"
    bus = rate(int(2 * size * (count - 1) / count), slowest)
    return f"{count} ranks, {size // MIB} MiB: {1e3 * slowest:.2f} ms, bus {bus}; network: {network}"


def stuck(rank: int, pipe: Connection, name: str, group_id: bytes, count: int) -> None:
    comm = join(name, group_id, rank, count)
    pipe.send("joined")
    if rank > 0:
        pipe.recv()
    with Memory.create(load(name), MIB, device=device(name, rank)) as memory:
        comm.all_reduce(memory.region("float32"))
        try:
            comm.wait(2)
            raise AssertionError("an all-reduce finished without all ranks")
        except TimedOut:
            pass
        begin = time.perf_counter()
        comm.abort(30)
        spent = time.perf_counter() - begin
        try:
            comm.wait(1)
        except Aborted:
            memory.write(b"still usable")
            ensure(memory.read(12) == b"still usable", "the device is not usable after the abort")
            pipe.send(spent)


@part
def abort_of_a_stuck_collective(name: str, size: int) -> str:
    count = min(ranks_of(name), 2)
    with Group(name, count, stuck) as ranks:
        for rank in range(count):
            ranks.receive(rank)
        return f"{1e3 * ranks.receive(0):.0f} ms, the device usable afterwards"


def survive(rank: int, pipe: Connection, name: str, group_id: bytes, count: int) -> None:
    begin = time.perf_counter()
    comm = join(name, group_id, rank, count)
    patience = 2 + 2 * (time.perf_counter() - begin)  # a shrink sets up a group, too
    pipe.send(os.getpid())
    if rank == 1:
        signal.pause()
    with Memory.create(load(name), MIB, device=device(name, rank)) as memory:
        begin = time.perf_counter()
        error_name = "nothing"
        try:
            comm.all_reduce(memory.region("float32"))
            comm.wait(patience)
        except (PeerLost, TimedOut, NativeError) as error:
            error_name = type(error).__name__
        detection_time = time.perf_counter() - begin
        try:
            smaller = comm.shrink([1]) if count > 1 else None
            ensure(smaller, "no communicator")
            smaller.wait(patience)
            smaller.all_reduce(memory.region("float32"))
            smaller.wait(60)
            smaller.close()
            after = "shrink works"
        except NativeError as error:
            after = f"shrink: {error.message}"
        begin = time.perf_counter()
        comm.abort(30)
        pipe.send(
            f"{error_name} after {detection_time:.1f} s; {after}; abort {1e3 * (time.perf_counter() - begin):.0f} ms"
        )


@part
def a_peer_is_killed(name: str, size: int) -> str:
    """Runs within one node, where RCCL may neither detect the loss nor shrink. The abort must work."""
    count = ranks_of(name)
    with Group(name, count, survive) as ranks:
        pids = [ranks.receive(rank) for rank in range(count)]
        os.kill(pids[1], signal.SIGKILL)
        return str(ranks.receive(0, 240))


def split_once(rank: int, pipe: Connection, name: str, group_id: bytes, count: int) -> None:
    with join(name, group_id, rank, count) as comm:
        if Feature.SPLIT not in load(name).features:
            raise Needs("the library has no ncclCommSplit", "a newer RCCL or NCCL")
        child = comm.split(rank % 2, key=-rank)
        ensure(child, "no communicator")
        with child, Memory.create(load(name), 4, device=device(name, rank)) as memory:
            child.wait(60)
            memory.write((1).to_bytes(4, sys.byteorder))
            child.all_reduce(memory.region("int32"))
            child.wait(60)
            pipe.send(int.from_bytes(memory.read(4), sys.byteorder))
            pipe.poll(5)


@part
def split(name: str, size: int) -> str:
    count = ranks_of(name)
    with Group(name, count, split_once) as ranks:
        sums = [ranks.receive(rank) for rank in range(count)]
    ensure(sums == [len(range(rank % 2, count, 2)) for rank in range(count)], f"sums {sums}")
    return f"{count} ranks in two halves"
