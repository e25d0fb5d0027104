"""A model of torch.distributed: the default process group, and the store that rank 0 serves.

A rank sends its part of a collective to one peer after the other. So a fault can leave it finished in only some ranks.
"""

from __future__ import annotations

import os
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import torch
import torch.distributed as dist

from tests.simulations.virtual.kernel import Process, notify, pause, this_process, wait_until
from tests.simulations.virtual.network import Network

TIMEOUT = timedelta(minutes=10)
TIMED_OUT = "Timed out waiting 600000ms for recv operation to complete"
RETRANSMIT_SECONDS = 1.0


class Group:
    """The ranks of one attempt. With `notices_exits`, as with gloo, a collective fails once a peer has exited."""

    def __init__(self, network: Network, notices_exits: bool, timeout: timedelta = TIMEOUT) -> None:
        self._timeout = timeout
        self._network = network
        self._notices_exits = notices_exits
        self._size = int(os.environ["WORLD_SIZE"])
        self.members: dict[int, Process] = {}
        self.values: dict[str, bytes] = {}
        self.wakers: dict[Hashable, list] = defaultdict(list)  # by a key of the store, or by a sender and a receiver
        self._messages: dict[tuple[int, int], deque[torch.Tensor]] = defaultdict(deque)

    def size(self) -> int:
        return self._size

    def rank(self) -> int:
        return int(os.environ["RANK"])

    def join(self) -> None:
        self.members[self.rank()] = this_process()
        this_process().on_exit.append(self._wake_all)
        self._wake_all()
        if not wait_until(lambda: len(self.members) == self._size, self.wakers[None], TIMEOUT.total_seconds()):
            raise dist.DistStoreError("Timed out waiting for clients")
        self.all_reduce(torch.zeros(1))

    def _wake_all(self) -> None:
        for wakers in self.wakers.values():
            notify(wakers)

    def wait(self, rank: int, key: Hashable, has_arrived: Callable[[], object], timeout: timedelta) -> None:
        """Waits for something that `rank` sends. Like torch, it raises a RuntimeError."""
        peer = self.members[rank]
        deadline = peer.kernel.now + timeout.total_seconds()
        is_store = isinstance(key, str)
        connects = self._network.connects if is_store else self._network.carries_collectives
        has_route = partial(connects, this_process().host, peer.host)

        def has_failed() -> bool:
            return not peer.alive and (is_store or self._notices_exits)

        def has_ended() -> bool:
            return has_route() and (has_arrived() or has_failed())

        while not wait_until(has_ended, self.wakers[key], RETRANSMIT_SECONDS):
            if peer.kernel.now > deadline:
                raise dist.DistStoreError("wait timeout") if is_store else RuntimeError(TIMED_OUT)
        if not has_arrived():
            raise dist.DistNetworkError("Connection closed by peer")

    def send(self, tensor: torch.Tensor, rank: int) -> None:
        self._network.kernel.mark("sends in a collective")
        self._messages[self.rank(), rank].append(tensor.clone())
        notify(self.wakers[self.rank(), rank])

    def receive(self, rank: int) -> torch.Tensor:
        key = rank, self.rank()
        self.wait(rank, key, lambda: self._messages[key], self._timeout)
        return self._messages[key].popleft()

    def _peers(self) -> list[int]:
        return [rank for rank in range(self._size) if rank != self.rank()]

    def all_reduce(self, tensor: torch.Tensor) -> None:
        for rank in self._peers():
            self.send(tensor, rank)
        tensor += sum(map(self.receive, self._peers()))

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        if source != self.rank():
            tensor.copy_(self.receive(source))
            return
        for rank in self._peers():
            self.send(tensor, rank)

    def batch_isend_irecv(self, operations: Sequence[SimpleNamespace]) -> list:
        for each in operations:
            if each.op is dist.isend:
                self.send(each.tensor, each.peer)
        for each in operations:
            if each.op is dist.irecv:
                each.tensor.copy_(self.receive(each.peer))
        return []


class Store:
    """A client. Each request is a message to rank 0."""

    def __init__(self, group: Group, prefix: str = "", timeout: timedelta = TIMEOUT) -> None:
        self._group = group
        self._prefix = prefix
        self._timeout = timeout

    @property
    def host(self) -> str:
        return self._group.members[0].host

    @property
    def port(self) -> int:
        return int(self._group.members[0].environ["MASTER_PORT"])

    @property
    def place(self) -> Hashable:
        """Equal for all clients that see the same keys."""
        return self._group, self._prefix

    def clone(self) -> Store:
        return Store(self._group, self._prefix, self._timeout)

    def prefixed(self, prefix: str) -> Store:
        return Store(self._group, f"{self._prefix}{prefix}/", self._timeout)

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    def _request(self, awaited: str = "", timeout: timedelta | None = None) -> dict[str, bytes]:
        group = self._group
        server = group.members[0]
        pause("asks the store")

        def is_answered() -> bool:
            return server.alive and not server.stopped and (not awaited or awaited in group.values)

        group.wait(0, awaited, is_answered, timeout or self._timeout)
        return group.values

    def _put(self, key: str, value: str | bytes) -> None:
        self._group.values[self._prefix + key] = value.encode() if isinstance(value, str) else value
        notify(self._group.wakers[self._prefix + key])

    def set(self, key: str, value: str | bytes) -> None:
        self._request()
        self._put(key, value)

    def add(self, key: str, amount: int) -> int:
        total = int(self._request().get(self._prefix + key, 0)) + amount
        self._put(key, str(total))
        return total

    def compare_set(self, key: str, expected: str, value: str | bytes) -> bytes:
        return self._request().setdefault(self._prefix + key, value.encode() if isinstance(value, str) else value)

    def get(self, key: str) -> bytes:
        return self._request(self._prefix + key)[self._prefix + key]

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        return [self.get(key) for key in keys]

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        for key in keys:
            self._request(self._prefix + key, timeout)

    def check(self, keys: Sequence[str]) -> bool:
        return self._request().keys() >= {self._prefix + key for key in keys}

    def delete_key(self, key: str) -> None:
        self._request().pop(self._prefix + key, None)


def replacements(group: Callable[[], Group]) -> dict[str, Callable]:
    """Returns those for the functions of torch.distributed. `group` returns that of the calling rank."""
    return {
        "is_initialized": lambda: True,
        "get_rank": lambda: group().rank(),
        "get_world_size": lambda: group().size(),
        "get_backend": lambda: "gloo",
        "all_reduce": lambda tensor: group().all_reduce(tensor),
        "broadcast": lambda tensor, source: group().broadcast(tensor, source),
        "batch_isend_irecv": lambda operations: group().batch_isend_irecv(operations),
        "P2POp": lambda op, tensor, peer, tag: SimpleNamespace(op=op, tensor=tensor, peer=peer),
        "TCPStore": lambda *address, timeout=TIMEOUT, **options: Store(group(), timeout=timeout),
        "PrefixStore": lambda prefix, store: store.prefixed(prefix),
    }
