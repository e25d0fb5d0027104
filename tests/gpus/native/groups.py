"""Runs one subprocess per rank for the collective tests."""

import multiprocessing
import os
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

LIMIT = 60.0


class Ranks:
    """Runs `body(rank, pipe, *arguments)` in one process per rank. Leaving the `with` block kills them."""

    def __init__(self, count: int, body: Callable[..., Any], *arguments: Any) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipes: list[Connection] = []
        self.processes = []
        for rank in range(count):
            ours, theirs = context.Pipe()
            process = context.Process(target=body, args=(rank, theirs, *arguments), daemon=True)
            process.start()
            theirs.close()
            self.pipes.append(ours)
            self.processes.append(process)

    def __enter__(self) -> "Ranks":
        return self

    def __exit__(self, *_: object) -> None:
        for process, pipe in zip(self.processes, self.pipes, strict=True):
            process.kill()
            process.join()
            process.close()
            pipe.close()

    def receive(self, rank: int) -> Any:
        """Returns the next message from a rank, or raises it if it is an exception."""
        assert self.pipes[rank].poll(LIMIT), f"rank {rank} sent no message"
        message = self.pipes[rank].recv()
        if isinstance(message, BaseException):
            raise message
        return message

    def receive_all(self) -> list[Any]:
        return [self.receive(rank) for rank in range(len(self.pipes))]

    def send(self, rank: int, message: Any) -> None:
        self.pipes[rank].send(message)

    def kill(self, rank: int) -> None:
        self.processes[rank].kill()

    def pid(self, rank: int) -> int:
        pid = self.processes[rank].pid
        assert pid is not None
        return pid


def open_library(folder: str, platform: str = "host") -> Any:
    from slurm_ft.native import load

    return load(platform, {**os.environ, "SLURM_FT_NATIVE_LIB": folder})
