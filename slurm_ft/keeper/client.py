"""The keeper: a small process per host that holds memory which outlives ranks, attempts and steps (server.py). Here is
what is said between it and the processes of its run, and the client that says it.

Standard library alone: the keeper imports no torch, opens no GPU, and never maps what it holds.

A SOCK_SEQPACKET Unix socket: one packet is one JSON object, descriptors travel beside it (SCM_RIGHTS). A request
has `v`, `op` and what the operation needs; the answer has `ok`, and `why` in words when it is refused.

    make  bytes               memory that the keeper has made and filled with pages -> one descriptor
    put   name meta           hold these descriptors under a name; replaces what was there
    get   name claim wait     what is held: meta, descriptors; with `claim` the caller becomes its owner, and where a
                              neighbor holds something newer that is brought first (with `both` two snapshots of it)
    list                      names, sizes and owners
    drop  name                let go

The owner of a name is the process that put or claimed it last. While it lives nobody else can put, claim or drop
that name: a claim waits for its end, at most `wait` seconds. So memory never has two writers.
"""

from __future__ import annotations

import socket
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from slurm_ft.keeper.address import check_private_directory
from slurm_ft.keeper.protocol import VERSION, EntryNotFound, KeeperRefused, Packet, close_all, receive, send

if TYPE_CHECKING:
    from typing import Self  # newer than the Python of some images


REPLY_TIMEOUT = 600.0
"""Seconds. Memory of many GiB takes as many seconds to be filled with pages."""


class KeeperEntry(NamedTuple):
    """What was held. The descriptors are the caller's to close; `owner` is the process that had it before, and
    `neighbor` the host whose keeper had it, where it was not this one's."""

    meta: dict[str, Any]
    descriptors: list[int]
    owner: int
    neighbor: str = ""


class KeeperClient:
    """A connection to a keeper, for one thread. Raises KeeperRefused in the keeper's words, OSError without one."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection

    @classmethod
    def connect(cls, path: str | Path, timeout: float = 2.0) -> Self:
        """Connect; a keeper that is still starting is waited for, up to `within` seconds.

        Raises OSError when there is none, or when the socket is not our own user's.
        """
        deadline = time.monotonic() + timeout
        while True:
            connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
            try:
                check_private_directory(Path(path).parent)
                connection.connect(str(path))
            except (FileNotFoundError, ConnectionRefusedError):
                connection.close()
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.02)
            except BaseException:
                connection.close()
                raise
            else:
                connection.settimeout(REPLY_TIMEOUT)
                return cls(connection)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def make(self, size: int) -> int:
        """Memory of `size` bytes that the keeper has filled with pages; the descriptor is the caller's."""
        _, descriptors = self._ask({"op": "make", "bytes": size})
        return descriptors[0]

    def put(self, name: str, meta: Packet, descriptors: list[int]) -> None:
        """Have them held under this name. The descriptors stay open here."""
        self._ask({"op": "put", "name": name, "meta": meta}, descriptors)

    def get(self, name: str, claim: bool = False, wait: float = 0.0, both: bool = False) -> KeeperEntry | None:
        """What is held under a name, or None. With `claim` the caller owns it from now on, once the owner before
        has ended; that is waited for, `wait` seconds at most, then KeeperRefused is raised."""
        try:
            reply, descriptors = self._ask({"op": "get", "name": name, "claim": claim, "wait": wait, "both": both})
        except EntryNotFound:
            return None
        return KeeperEntry(reply["meta"], descriptors, int(reply["owner"]), str(reply.get("neighbour", "")))

    def names(self) -> dict[str, Packet]:
        reply, _ = self._ask({"op": "list"})
        held: dict[str, Packet] = reply["held"]
        return held

    def drop(self, name: str) -> None:
        self._ask({"op": "drop", "name": name})

    def _ask(self, request: Packet, descriptors: list[int] | tuple[int, ...] = ()) -> tuple[Packet, list[int]]:
        send(self._socket, {"v": VERSION, **request}, descriptors)
        try:
            received = receive(self._socket)
        except ValueError as error:
            raise OSError(f"the keeper's answer is damaged: {error}") from None
        if received is None:
            raise ConnectionError("the keeper is gone")
        reply, given = received
        if reply.get("ok") is not True:
            close_all(given)
            why = str(reply.get("why", "the keeper gave no reason"))
            raise EntryNotFound(why) if reply.get("absent") else KeeperRefused(why)
        return reply, given
