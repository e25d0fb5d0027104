"""A synchronous training without torch, which takes over a minute to import in a guest.

    python training.py STEPS SAVE_EVERY TRACE_FOLDER

Each step hashes the states of all ranks, so a rank that resumes from the wrong checkpoint changes the result.
"""

from __future__ import annotations

import hashlib
import json
import os
import socket
import sys
import time
from pathlib import Path
from typing import NamedTuple

from slurm_ft.train import last_save, on_save, report

RESULT = "result"
STEP_SECONDS = 0.5
SAVE_SECONDS = 1.0
FIRST_STATE = bytes(32)


class Step(NamedTuple):
    """A line of a node's trace, which is not on the shared file system."""

    attempt: int
    rank: int
    host: str
    pid: int
    resumed_from: int
    number: int
    time: float


class Group:
    """Connects each rank to rank 0."""

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        address = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        if rank == 0:
            with socket.create_server(address) as server:
                self.peers = [server.accept()[0] for _ in range(size - 1)]
        else:
            self.peers = [connect(address)]

    def combine(self, own: bytes) -> bytes:
        """Returns the hash of all ranks' parts."""
        if self.rank != 0:
            self.peers[0].sendall(own)
            return receive(self.peers[0])
        state = combined([own, *map(receive, self.peers)])
        for peer in self.peers:
            peer.sendall(state)
        return state


def connect(address: tuple[str, int]) -> socket.socket:
    while True:
        try:
            return socket.create_connection(address)
        except OSError:
            time.sleep(0.2)


def receive(peer: socket.socket) -> bytes:
    data = peer.recv(len(FIRST_STATE), socket.MSG_WAITALL)
    if len(data) < len(FIRST_STATE):
        raise ConnectionError("Connection closed by peer")  # gloo's words for a lost peer
    return data


def part(state: bytes, step: int, rank: int) -> bytes:
    return hashlib.sha256(state + f"{step} {rank}".encode()).digest()


def combined(parts: list[bytes]) -> bytes:
    return hashlib.sha256(b"".join(sorted(parts))).digest()


def expected_result(steps: int, ranks: int) -> str:
    state = FIRST_STATE
    for step in range(1, steps + 1):
        state = combined([part(state, step, rank) for rank in range(ranks)])
    return state.hex()


def train(steps: int, save_every: int, traces: Path) -> None:
    rank = int(os.environ["RANK"])
    attempt = int(os.environ["SLURM_FT_ATTEMPT"])
    host = os.environ["SLURMD_NODENAME"]
    group = Group(rank, int(os.environ["WORLD_SIZE"]))

    def save(step: int) -> str:
        path = Path("output", f"step-{step}")
        if rank == 0:
            time.sleep(SAVE_SECONDS)  # the other ranks return a path that does not exist yet
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(state)
        return str(path)

    on_save(save, every=save_every or "off", keep=2)
    last = last_save()
    start = last.step if last else 0
    state = Path(last.path).read_bytes() if last else FIRST_STATE

    with open(traces / f"{host}.trace", "a", buffering=1) as trace:
        for step in range(start + 1, steps + 1):
            time.sleep(STEP_SECONDS)
            state = group.combine(part(state, step, rank))
            print(f"finished step {step}", flush=True)
            trace.write(json.dumps(Step(attempt, rank, host, os.getpid(), start, step, time.monotonic())) + "\n")
            report(step=step)
    if rank == 0:
        Path(RESULT).write_text(state.hex())


if __name__ == "__main__":
    train(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
