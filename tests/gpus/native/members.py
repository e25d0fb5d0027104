"""Processes with one GPU each, which a test tells what to do with their communicators."""

import array
import ctypes
import os
import threading
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from slurm_ft.native import Communicator, Memory, NativeError, load, unique_id
from tests.gpus.native.groups import LIMIT, Ranks


class Member:
    """The side in the subprocess. Its communicators have names."""

    def __init__(self, platform: str, device: int) -> None:
        self._library = load(platform)
        self._device = device
        self._groups: dict[str, Any] = {}
        self._memory = Memory.create(self._library, 8, device=device)
        self._memory.write(array.array("i", [10**device, 0]))

    def new_id(self) -> bytes:
        return unique_id(self._library)

    def create(self, name: str, group: bytes, ranks: int) -> None:
        self._groups[name] = Communicator.create(self._library, group, self._device, ranks, self._device)

    def split(self, name: str, child: str, color: int) -> None:
        self._groups[child] = self._groups[name].split(color)

    def shrink(self, name: str, child: str, excluded: list[int]) -> None:
        self._groups[child] = self._groups[name].shrink(excluded)

    def add(self, name: str) -> None:
        self._groups[name].all_reduce(self._memory.region("int32", 0, 1), self._memory.region("int32", 4, 1))

    def take_sum(self, name: str) -> int:
        self.wait(name)
        total = array.array("i", self._memory.read())[1]
        self._memory.write(bytes(4), offset=4)
        return total

    def wait(self, name: str, seconds: float = LIMIT) -> None:
        self._groups[name].wait(seconds)

    def abort(self, name: str) -> None:
        self._groups[name].abort(2 * LIMIT)  # longer than the test waits

    def abort_soon(self, name: str) -> None:
        threading.Timer(0.2, self.abort, (name,)).start()

    def close(self, name: str, seconds: float = LIMIT) -> None:
        self._groups.pop(name).close(seconds)

    def is_idle(self) -> bool:
        before = time.process_time()
        time.sleep(0.5)
        return time.process_time() - before < 0.05

    def usage(self) -> dict[str, int]:
        free = ctypes.c_uint64()
        total = ctypes.c_uint64()
        self._library.call("sft_device_free", self._device, ctypes.byref(free), ctypes.byref(total))
        ctypes.CDLL(None).malloc_trim(0)
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        return {
            "threads": len(os.listdir("/proc/self/task")),
            "descriptors": len(os.listdir("/proc/self/fd")),
            "host KiB": pages * os.sysconf("SC_PAGESIZE") >> 10,
            "device KiB": (total.value - free.value) >> 10,
        }


def serve(rank: int, pipe: Connection, platform: str) -> None:
    member = Member(platform, rank)
    while request := pipe.recv():
        method, *arguments = request
        try:
            pipe.send(getattr(member, method)(*arguments))
        except NativeError as error:
            pipe.send(error)


class Members(Ranks):
    """The side in the test. A call that blocks fails the test after LIMIT seconds."""

    def __init__(self, platform: str, count: int) -> None:
        super().__init__(count, serve, platform)

    def one(self, rank: int, *request: object) -> Any:
        self.send(rank, request)
        return self.receive(rank)

    def both(self, *request: object) -> list[Any]:
        """Calls ranks 0 and 1 at the same time."""
        for rank in (0, 1):
            self.send(rank, request)
        return [self.receive(rank) for rank in (0, 1)]

    def connect(self, name: str, ranks: int = 2) -> None:
        group = self.one(0, "new_id")
        for rank in range(ranks):
            self.one(rank, "create", name, group, ranks)
        for rank in range(ranks):
            self.one(rank, "wait", name)

    def check_sum(self, name: str) -> None:
        self.both("add", name)
        assert self.both("take_sum", name) == [11, 11]

    def check_new_group(self) -> None:
        self.connect("new")
        self.check_sum("new")
        self.both("close", "new")

    def exit(self, rank: int) -> int | None:
        """Lets the interpreter exit, which runs the libraries' destructors. Returns the exit code."""
        self.send(rank, None)
        self.processes[rank].join(LIMIT)
        return self.processes[rank].exitcode
