"""Lets rank 0 ask the other ranks for their payloads of an exchange, without a collective.

A script's checkpoint needs the small state of all ranks, but usually rank 0 saves alone while the others wait in their
next collective. So a thread in each of them waits for a request in the replica's store. That costs nothing per step.
"""

from __future__ import annotations

import atexit
import contextlib
import threading
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from slurm_ft.train import signing
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.communication.rendezvous import replica_store
from slurm_ft.train.single_replica.jit.exchange import PARTNERS, ByteExchange, Payloads

ANSWER_TIMEOUT = timedelta(seconds=10)
IDLE_TIMEOUT = timedelta(days=24)
"""The store counts milliseconds in 31 bits."""


class PayloadRequests:
    """`token` is the same in all ranks, and unique to this training and attempt."""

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
