"""Copies each rank's small state to two partners before an update, at a cost that is independent of the job's size.

One round consists of these steps, in the order of the stream, on the default process group:

1. A rank sends its payload to its partners, and receives those of the ranks whose partner it is.
2. It copies what it has received to host memory.
3. All ranks add up the number of the round, in an all-reduce of 16 bytes.

A rank contributes to the sum only after its earlier collectives and these copies. So the right sum proves that the
gradient all-reduce has finished everywhere, and that every payload is in the host memory of its partners. An aborted
NCCL collective returns no error, but leaves a wrong sum.
"""

from __future__ import annotations

import atexit
import contextlib
import struct
import threading
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from slurm_ft.train import signing
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.communication.rendezvous import replica_store

PARTNERS = 2
RETAINED_EXCHANGES = 4
"""A survivor's last commit is at most two exchanges behind one that another rank has begun."""
TAG = 0x5F7
"""Keeps gloo from matching these messages with the script's."""
PAGE = 4096
TOKEN = struct.Struct("<qq")
"""The number of the round, and whether the payload was too long for its row. Summed over the ranks."""
HEADER = struct.Struct("<qq32s")
"""Begins a row: the number of the exchange, and the length and signature of the payload, which is a pickle."""

Payloads = dict[int, bytes]
"""By rank."""

ANSWER_TIMEOUT = timedelta(seconds=10)
IDLE_TIMEOUT = timedelta(days=24)
"""The store counts milliseconds in 31 bits."""


def partners_of(rank: int, size: int, ranks_per_node: int) -> list[int]:
    """Returns the ranks that receive `rank`'s payload.

    Their nodes are a third and two thirds further in the node list, so they seldom share a rack. They have the same
    local rank, and so the same network rail. With two nodes, both are on the other one.
    """
    if not 0 < ranks_per_node < size or size % ranks_per_node:
        ranks_per_node = 1
    nodes = size // ranks_per_node
    node, local_rank = divmod(rank, ranks_per_node)
    partners: list[int] = []
    for number in range(1, PARTNERS + 1):
        distance = max(1, number * nodes // (PARTNERS + 1))
        first = (node + distance) % nodes * ranks_per_node
        on_node = (first + (local_rank + shift) % ranks_per_node for shift in range(ranks_per_node))
        partners += [other for other in on_node if other != rank and other not in partners][:1]
    return partners


class ByteExchange:
    """Creating one is a collective. `device` is the one on which the default group communicates."""

    def __init__(self, device: torch.device, ranks_per_node: int) -> None:
        group = collectives.replica()
        self._rank = group.rank
        self._size = group.size
        self._device = device if device.type == "cpu" or _can_send_from(device) else torch.device("cpu")
        self._partners = partners_of(self._rank, self._size, ranks_per_node)
        self.senders = [
            rank for rank in range(self._size) if self._rank in partners_of(rank, self._size, ranks_per_node)
        ]
        """The ranks whose payloads this one receives."""
        self._count = 0
        self._rounds = 0
        self._retained: dict[int, Payloads] = {}  # replaced and never changed, because other threads read it
        self._rows = _Rows(dict.fromkeys([self._rank, *self.senders], PAGE), self._device)
        if self._size > 1:  # NCCL allocates memory for new connections, and there is least of it before an update
            self._round(b"")

    def __call__(self, payload: bytes) -> int:
        """Returns the number of the exchange, once all ranks' partners have their payloads. A collective."""
        self._count += 1
        self._retain({self._rank: payload})
        if self._size == 1:
            return self._count
        while not self._round(payload):
            self._rows = self._rows.enlarged()
        received = self._rows.payloads(self._count)
        if len(received) != 1 + len(self.senders):
            raise RuntimeError("a collective was aborted, or the ranks are not at the same training step")
        self._retain(received)
        return self._count

    def retained(self) -> dict[int, Payloads]:
        """Returns the payloads that this rank holds, by exchange. Any thread may call it, while the stream is blocked.

        It includes what has arrived of an unfinished exchange, which other ranks may have finished.
        """
        count = self._count
        arrived = self._rows.payloads(count)  # read first: the rows are overwritten only after they were retained
        retained = dict(self._retained)
        if count in retained:
            retained[count] = arrived | retained[count]
        return retained

    def _retain(self, payloads: Payloads) -> None:
        recent = {number: held for number, held in self._retained.items() if number > self._count - RETAINED_EXCHANGES}
        self._retained = recent | {self._count: payloads}

    def _round(self, payload: bytes) -> bool:
        """Returns whether the payloads of all ranks have fit into their rows. Waits for the device once."""
        self._rounds += 1
        rows = self._rows
        fits = rows.write(self._rank, self._count, payload)
        TOKEN.pack_into(rows.token.memory, 0, self._rounds, not fits)
        rows.token.to_device()
        rows.of[self._rank].to_device()
        sends = [dist.P2POp(dist.isend, rows.of[self._rank].on_device, rank, tag=TAG) for rank in self._partners]
        receives = [dist.P2POp(dist.irecv, rows.of[rank].on_device, rank, tag=TAG) for rank in self.senders]
        # Unlike single sends, a batch needs no new communicator. It needs the current GPU, which a script may not set.
        with torch.cuda.device(self._device) if self._device.type == "cuda" else contextlib.nullcontext():
            for work in dist.batch_isend_irecv(receives + sends):
                work.wait()
        for rank in self.senders:
            rows.of[rank].to_host()
        dist.all_reduce(rows.token.on_device.view(torch.int64))
        rows.token.to_host()
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()
        rounds, too_long = TOKEN.unpack_from(rows.token.memory)
        if rounds != self._rounds * self._size:
            raise RuntimeError("a collective was aborted, or the ranks are not at the same training step")
        return not too_long


class _Mirrored:
    """Bytes in host memory, and their place on the device. On the CPU, both are the same."""

    def __init__(self, on_host: torch.Tensor, device: torch.device) -> None:
        self._on_host = on_host
        self.memory = on_host.numpy().data
        self.on_device = on_host if device.type == "cpu" else torch.empty_like(on_host, device=device)

    def to_device(self) -> None:
        self.on_device.copy_(self._on_host, non_blocking=self.on_device.is_cuda)

    def to_host(self) -> None:
        self._on_host.copy_(self.on_device, non_blocking=self.on_device.is_cuda)


class _Rows:
    """One buffer for the token, and for a row of `capacities[rank]` bytes for this rank and each of its senders."""

    def __init__(self, capacities: dict[int, int], device: torch.device) -> None:
        self._capacities = capacities
        self._device = device
        sizes = [TOKEN.size, *(HEADER.size + capacity for capacity in capacities.values())]
        buffer = torch.zeros(sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=device.type == "cuda")
        self.token, *rows = (_Mirrored(part, device) for part in buffer.split(sizes))
        self.of = dict(zip(capacities, rows, strict=True))

    def write(self, rank: int, exchange: int, payload: bytes) -> bool:
        """Returns False if only the header fits."""
        memory = self.of[rank].memory
        HEADER.pack_into(memory, 0, exchange, len(payload), signing.signature_of(f"exchange {exchange}", payload))
        fits = len(payload) <= self._capacities[rank]
        if fits:
            memory[HEADER.size : HEADER.size + len(payload)] = payload
        return fits

    def payloads(self, exchange: int) -> Payloads:
        """Returns those of `exchange` that are complete and signed."""
        complete = {}
        for rank, row in self.of.items():
            number, length, signature = HEADER.unpack_from(row.memory)
            if number != exchange:
                continue
            payload = bytes(row.memory[HEADER.size :][:length])
            with contextlib.suppress(signing.NotSigned):
                signing.require(f"exchange {exchange}", payload, signature)
                complete[rank] = payload
        return complete

    def enlarged(self) -> _Rows:
        """Returns rows that fit the lengths in the headers. A sender and its partners arrive at the same capacity."""
        capacities = dict(self._capacities)
        for rank, row in self.of.items():
            _, length, _ = HEADER.unpack_from(row.memory)
            if length > capacities[rank]:
                capacities[rank] = (length // PAGE + 2) * PAGE
        return _Rows(capacities, self._device)


def _can_send_from(device: torch.device) -> bool:
    """gloo reduces tensors on a GPU, but sends only from the CPU."""
    return f"{device.type}:gloo" not in dist.get_backend_config()


class PayloadRequests:
    """Lets rank 0 ask the other ranks for their payloads of an exchange, without a collective.

    A script's checkpoint needs the small state of all ranks, but usually rank 0 saves alone while the others wait in
    their next collective. So a thread in each of them waits for a request in the replica's store. That costs nothing
    per step. `token` is the same in all ranks, and unique to this training and attempt.
    """

    def __init__(self, exchange: ByteExchange, token: str) -> None:
        group = collectives.replica()
        self._exchange = exchange
        self._rank = group.rank
        self._size = group.size
        self._answers: dict[int, Payloads] = {}  # of the last request, because a step may be saved several times
        self._closing = False
        self._thread: threading.Thread | None = None
        self._store: Any = None
        if group.size <= 1 + PARTNERS:  # rank 0 receives all payloads anyway
            return
        self._prefix = f"slurm_ft/payloads/{token}"
        self._store = self._connect()
        waiting = self._connect() if group.rank and self._store else None  # a client that waits can do nothing else
        if waiting is not None:
            self._thread = threading.Thread(target=self._serve, args=(waiting,), name="slurm-ft payloads", daemon=True)
            self._thread.start()
            atexit.register(self.close)  # a thread that returns from torch while Python shuts down aborts the process

    def _connect(self) -> Any:
        store = replica_store()
        return None if store is None else dist.PrefixStore(self._prefix, store)

    def of_all_ranks(self, exchange: int) -> list[bytes] | None:
        """Called in rank 0, for its last exchange. Returns None if a rank gives no signed answer."""
        held = self._exchange.retained()[exchange] | self._answers.get(exchange, {})
        if missing := [rank for rank in range(self._size) if rank not in held]:
            if self._store is None:
                return None
            keys = [f"{exchange}/{rank}" for rank in missing]
            try:
                self._store.multi_set([f"request/{rank}" for rank in missing], [str(exchange)] * len(missing))
                self._store.wait(keys, ANSWER_TIMEOUT)
                for rank, key, signed in zip(missing, keys, self._store.multi_get(keys), strict=True):
                    held[rank] = signing.verify(f"{self._prefix}/{key}", signed)
                    self._store.delete_key(key)
            except RuntimeError:
                return None
            self._answers = {exchange: held}
        return [held[rank] for rank in range(self._size)]

    def _serve(self, store: Any) -> None:
        key = f"request/{self._rank}"
        with contextlib.suppress(RuntimeError):  # the store has gone with rank 0
            while not self._closing:
                store.wait([key], IDLE_TIMEOUT)
                exchange = int(store.get(key))
                store.delete_key(key)
                self._answer(store, exchange)

    def _answer(self, store: Any, exchange: int) -> None:
        if payloads := self._exchange.retained().get(exchange):
            key = f"{exchange}/{self._rank}"
            store.set(key, signing.sign(f"{self._prefix}/{key}", payloads[self._rank]))

    def close(self) -> None:
        """Answers in advance for the last exchange, because rank 0 may have yet to save its last step."""
        thread = self._thread
        if thread is None:
            return
        self._thread = None
        self._closing = True
        atexit.unregister(self.close)
        with contextlib.suppress(RuntimeError):
            self._answer(self._store, max(self._exchange.retained(), default=0))
            self._store.set(f"request/{self._rank}", "0")  # wakes the thread
        thread.join(ANSWER_TIMEOUT.total_seconds())
