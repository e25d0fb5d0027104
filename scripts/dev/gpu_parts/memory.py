"""Checks the GPU driver and GPU memory through the native library."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from multiprocessing.connection import Connection
from typing import Any

from gpu_parts.common import MIB, Children, Needs, ensure, part, rate

from slurm_ft.native import Feature, Memory, load
from slurm_ft.node import gpus

PATTERN = bytes(range(256))


def pattern(size: int) -> bytes:
    return PATTERN * (size // len(PATTERN))


def fill_and_stay(_: int, pipe: Connection, name: str, size: int, channel: Any) -> None:
    memory = Memory.create(load(name), size)
    begin = time.perf_counter()
    memory.write(pattern(size))
    pipe.send(time.perf_counter() - begin)
    with channel:
        socket.send_fds(channel, [b"x"], [memory.export()])
    pipe.send(os.getpid())
    signal.pause()


def adopt_and_compare(_: int, pipe: Connection, name: str, size: int, channel: Any) -> None:
    with channel:
        _, fds, _, _ = socket.recv_fds(channel, 1, 1)
    library = load(name)
    begin = time.perf_counter()
    memory = Memory.adopt(library, fds[0], size)
    os.close(fds[0])
    mapped = time.perf_counter()
    content = memory.read()
    result = time.perf_counter()
    ensure(content == pattern(size), "the bytes read differ from those written")
    fd = memory.export()
    with Memory.adopt(library, fd, size) as again:
        os.close(fd)
        ensure(again.read(256) == PATTERN, "the bytes differ after a second export")
    pipe.send((mapped - begin, result - mapped))


@part
def memory_outlives_kill_9(name: str, size: int) -> str:
    """Like the keeper, this process holds only the file descriptor and has no GPU context."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs, Children(1, fill_and_stay, (name, size, theirs)) as writer:
        writing = writer.receive(0)
        _, fds, _, _ = socket.recv_fds(ours, 1, 1)
        os.kill(writer.receive(0), signal.SIGKILL)
        writer.processes[0].join(60)
        ensure(writer.processes[0].exitcode == -signal.SIGKILL, "the writer could not be killed within 60 s")
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs, Children(1, adopt_and_compare, (name, size, theirs)) as reader:
        socket.send_fds(ours, [b"x"], fds)
        mapping, reading = reader.receive(0)
    os.close(fds[0])
    return f"mapped in {1e3 * mapping:.2f} ms, write {rate(size, writing)}, read {rate(size, reading)}"


def measure_free_memory(_: int, pipe: Connection, name: str, size: int) -> None:
    import ctypes

    library = load(name)

    def free() -> int:
        available = ctypes.c_uint64()
        total = ctypes.c_uint64()
        library.call("sft_device_free", 0, ctypes.byref(available), ctypes.byref(total))
        return available.value

    with Memory.create(library, size):  # at the first allocation, HIP takes about 145 MiB for itself
        pass
    before = free()
    with Memory.create(library, size) as memory:
        during = free()
        fd = memory.export()
    held = free()
    os.close(fd)
    pipe.send((before, during, held, free()))


@part
def memory_is_given_back(name: str, size: int) -> str:
    """The file descriptor alone keeps the memory allocated, and closing it frees the memory."""
    if name == "host":
        raise Needs("free host memory fluctuates too much to measure")
    with Children(1, measure_free_memory, (name, size)) as child:
        before, during, held, after = (value // MIB for value in child.receive(0))
    details = f"free MiB: {before}, with it {during}, descriptor only {held}, after {after}"
    if before == during:
        raise Needs(f"{details}: the driver does not count it")
    ensure(held <= during + 16 and after >= before - 16, details)
    return details


def dma_buf_of_a_part(_: int, pipe: Connection, name: str, size: int) -> None:
    library = load(name)
    if Feature.DMABUF not in library.features:
        raise Needs("the driver cannot export a dma-buf")
    with Memory.create(library, size) as memory:
        part = memory.dma_buf(offset=size // 2 + 256, size=4096)
        ensure(part.offset == size // 2 + 256, f"offset {part.offset}")
        ensure(part.bytes >= size, f"only {part.bytes} bytes")
        whole = os.lseek(part.fd, 0, os.SEEK_END)
        os.close(part.fd)
        pipe.send(f"offset {part.offset}, {part.bytes} bytes, the descriptor says {whole}")


@part
def memory_has_a_dma_buf(name: str, size: int) -> str:
    with Children(1, dma_buf_of_a_part, (name, size)) as child:
        return str(child.receive(0))


def allocate_and_probe(_: int, pipe: Connection, name: str, size: int) -> None:
    with Memory.create(load(name), size) as memory:
        memory.write(b"x")
        pipe.send((os.getpid(), gpus.holders()))


@part
def memory_has_a_holder_in_the_probes(name: str, size: int) -> str:
    """Checks the probes with which the agent finds leftover GPU processes."""
    with Children(1, allocate_and_probe, (name, size)) as child:
        pid, holders = child.receive(0)
    if not holders:
        raise Needs("the probes see no process at all: no GPU, a container, or no permission")
    mine = [item for item in holders if item.pid == pid]
    ensure(mine, f"process {pid} is not among {[item.pid for item in holders]}")
    return f"{mine[0].bus_id}: {mine[0].bytes // MIB} MiB"


def torch_for(name: str) -> Any:
    try:
        import torch
    except ImportError:
        raise Needs("torch cannot be imported", "torch") from None
    theirs = "rocm" if torch.version.hip else "cuda" if torch.version.cuda else "cpu"
    if theirs != name or not torch.cuda.is_available():
        raise Needs(f"torch here is for {theirs}, and sees no GPU")
    return torch


def flag_after_work(_: int, pipe: Connection, name: str, size: int) -> None:
    torch = torch_for(name)
    stream = torch.cuda.Stream()
    library = load(name)
    with Memory.create(library, size) as memory, torch.cuda.stream(stream):
        memory.flag(0)
        torch.cuda._sleep(2_000_000_000)
        memory.flag(7, stream=stream.cuda_stream)
        early = int.from_bytes(memory.read(4), sys.byteorder)
        stream.synchronize()
        late = int.from_bytes(memory.read(4), sys.byteorder)
    ensure(late == 7, f"after the work the flag is {late}")
    ensure(early == 0, "the flag was set before the preceding work finished, or the read waited for the stream")
    pipe.send(", ".join(library.describe()))


@part
def stream_ordered_flag(name: str, size: int) -> str:
    """A flag write must not overtake the optimizer's work, and must use the driver library that torch loaded."""
    with Children(1, flag_after_work, (name, size)) as child:
        details = str(child.receive(0))
    ensure("already loaded by the process" in details, f"not torch's copy: {details}")
    return details
