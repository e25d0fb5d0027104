"""The driver and memory of a GPU, through the native library."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from multiprocessing.connection import Connection
from typing import Any

from gpu_parts.common import MIB, Children, Needs, ensure, part, rate

from slurm_ft import gpus
from slurm_ft.native import Feature, Memory, load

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
    done = time.perf_counter()
    ensure(content == pattern(size), "the bytes are not those that were written")
    fd = memory.export()
    with Memory.adopt(library, fd, size) as again:
        os.close(fd)
        ensure(again.read(256) == PATTERN, "exported again, it has other bytes")
    pipe.send((mapped - begin, done - mapped))


@part
def memory_outlives_kill_9(name: str, size: int) -> str:
    """The first thing to know: this process holds the descriptor as the keeper would, and has no context on the GPU."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs, Children(1, fill_and_stay, (name, size, theirs)) as maker:
        writing = maker.hear(0)
        _, fds, _, _ = socket.recv_fds(ours, 1, 1)
        os.kill(maker.hear(0), signal.SIGKILL)
        maker.processes[0].join(60)
        ensure(maker.processes[0].exitcode == -signal.SIGKILL, "the maker could not be killed within 60 s")
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs, Children(1, adopt_and_compare, (name, size, theirs)) as heir:
        socket.send_fds(ours, [b"x"], fds)
        mapping, reading = heir.hear(0)
    os.close(fds[0])
    return f"mapped in {1e3 * mapping:.2f} ms, write {rate(size, writing)}, read {rate(size, reading)}"


def look_at_free_memory(_: int, pipe: Connection, name: str, size: int) -> None:
    import ctypes

    library = load(name)

    def free() -> int:
        found, whole = ctypes.c_uint64(), ctypes.c_uint64()
        library.call("sft_device_free", 0, ctypes.byref(found), ctypes.byref(whole))
        return found.value

    before = free()
    with Memory.create(library, size) as memory:
        during = free()
        fd = memory.export()
    held = free()
    os.close(fd)
    pipe.send((before, during, held, free()))


@part
def memory_is_given_back(name: str, size: int) -> str:
    """A descriptor alone holds the memory, and its close gives it back."""
    if name == "host":
        raise Needs("others take and give memory of the host all the time")
    with Children(1, look_at_free_memory, (name, size)) as child:
        before, during, held, after = (value // MIB for value in child.hear(0))
    words = f"free MiB: {before}, with it {during}, descriptor only {held}, after {after}"
    if before == during:
        raise Needs(f"{words}: the driver does not count it")
    ensure(held <= during + 16 and after >= before - 16, words)
    return words


def dma_buf_of_a_part(_: int, pipe: Connection, name: str, size: int) -> None:
    library = load(name)
    if Feature.DMABUF not in library.features:
        raise Needs("the driver has no call for it")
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
        return str(child.hear(0))


def hold_and_look(_: int, pipe: Connection, name: str, size: int) -> None:
    with Memory.create(load(name), size) as memory:
        memory.write(b"x")
        pipe.send((os.getpid(), gpus.holders()))


@part
def memory_has_a_holder_in_the_probes(name: str, size: int) -> str:
    """What the agent looks at to find left-over processes."""
    with Children(1, hold_and_look, (name, size)) as child:
        pid, found = child.hear(0)
    if not found:
        raise Needs("the probes see no process at all: no GPU, a container, or no permission")
    mine = [item for item in found if item.pid == pid]
    ensure(mine, f"process {pid} is not among {[item.pid for item in found]}")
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
    ensure(early == 0, "the flag was set before the work in front of it was done, or the read waited for the stream")
    pipe.send(", ".join(library.describe()))


@part
def stream_ordered_flag(name: str, size: int) -> str:
    """A flag must not overtake the optimizer's work; also: torch's own copy of the driver is the one in use."""
    with Children(1, flag_after_work, (name, size)) as child:
        words = str(child.hear(0))
    ensure("already loaded by the process" in words, f"not torch's copy: {words}")
    return words
