"""Records what the neighbors hold of this keeper's snapshots."""

from __future__ import annotations

import threading
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from slurm_ft.keeper.sending import ChunkDigests


class RemoteCopy(NamedTuple):
    """A neighbor's copy as this keeper has left it: which buffers it was sent from and to, and what it holds."""

    source: int
    memory: str
    stamp: str
    digests: ChunkDigests


@dataclass
class _Record:
    """What is known about the copies of one entry.

    Attributes:
        holders: The nodes that have a copy, or have only allocated the memory for one.
        registered: The holder that this keeper has last written to the registry.
        last_sent: The last copy that was sent completely. None while the next is being sent.
    """

    holders: set[str] = field(default_factory=set)
    registered: str | None = None
    last_sent: RemoteCopy | None = None


class CopyLedger:
    """One record for each entry, by its name. Any thread may call any method, and none does I/O."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._records: defaultdict[str, _Record] = defaultdict(_Record)

    def holders(self, name: str) -> set[str]:
        with self._lock:
            return set(self._records[name].holders)

    def add_holder(self, name: str, host: str) -> None:
        with self._lock:
            self._records[name].holders.add(host)

    def remove_holders(self, name: str, hosts: set[str]) -> None:
        with self._lock:
            self._records[name].holders -= hosts

    def is_registered(self, name: str, host: str) -> bool:
        with self._lock:
            return self._records[name].registered == host

    def set_registered(self, name: str, host: str) -> None:
        with self._lock:
            self._records[name].registered = host

    def forget_registrations(self) -> None:
        with self._lock:
            for record in self._records.values():
                record.registered = None

    def take_last_sent(self, name: str) -> RemoteCopy | None:
        """Returns and forgets the last copy, which is about to be overwritten."""
        with self._lock:
            record = self._records[name]
            last = record.last_sent
            record.last_sent = None
            return last

    def set_last_sent(self, name: str, copy: RemoteCopy) -> None:
        with self._lock:
            self._records[name].last_sent = copy
