"""Copies snapshots to the keeper on another node (`--copies 2`), so a spare can resume a failed node's state.

A keeper sends a snapshot when its rank asks for that, and has older copies released. endpoint.py accepts the copies
of other keepers.

Each snapshot has its own TCP stream. If the neighbor fails, the next snapshot goes elsewhere (neighbor_choice.py).
"""

from __future__ import annotations

import contextlib
import threading
from collections import defaultdict
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from slurm_ft.keeper import network
from slurm_ft.keeper.endpoint import KeeperEndpoint
from slurm_ft.keeper.memory_format import SnapshotFile
from slurm_ft.keeper.neighbor_choice import NeighborChoice
from slurm_ft.keeper.neighbors import KeeperRegistry
from slurm_ft.keeper.network import FAILURES
from slurm_ft.keeper.protocol import TRAINING, KeeperRefused
from slurm_ft.keeper.sending import ChunkDigests, SnapshotOverwritten, end_transfer, send_snapshot
from slurm_ft.keeper.store import HeldDescriptors, MemoryStore
from slurm_ft.wire.peer_stream import Connection

# --- What the neighbors hold ------------------------------------------------------------------------------------------


class _RemoteCopy(NamedTuple):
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
    last_sent: _RemoteCopy | None = None


class _CopyLedger:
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

    def take_last_sent(self, name: str) -> _RemoteCopy | None:
        """Returns and forgets the last copy, which is about to be overwritten."""
        with self._lock:
            record = self._records[name]
            last = record.last_sent
            record.last_sent = None
            return last

    def set_last_sent(self, name: str, copy: _RemoteCopy) -> None:
        with self._lock:
            self._records[name].last_sent = copy


# --- One transfer -----------------------------------------------------------------------------------------------------


class _Outcome(Enum):
    """How an exchange with a neighbor has ended, unless the network or the neighbor has failed."""

    SENT = auto()  # the neighbor has the snapshot
    RESERVED = auto()  # it has only allocated the memory
    OUTDATED = auto()  # the snapshot was overwritten or dropped, or its rank has moved to another node


class _OutgoingCopy:
    """One snapshot on its way to a neighbor. Without a stamp, the neighbor only allocates the memory for one.

    One thread calls `send`, for one neighbor after the other, and then `finish`. Any thread may call `cancel`.

    Attributes:
        content: Identifies the snapshot.
        error: Why no neighbor has the snapshot, as the rank is told. It is valid once `done` is set.
    """

    def __init__(self, name: str, entry: HeldDescriptors) -> None:
        """Raises ValueError if the entry is no snapshot buffer."""
        self.name = name
        self._entry: HeldDescriptors | None = entry  # keeps the source open
        self._training = entry.meta.get(TRAINING, "")
        self._source = SnapshotFile(entry.descriptors[0])
        self.stamp = self._source.stamp
        self.content = self._source.inode, self.stamp
        self._attempt = _attempt_of(self._source, self.stamp)
        self._connection: Connection | None = None
        self.is_cancelled = False
        self.done = threading.Event()
        self.error = ""

    def cancel(self) -> None:
        """Interrupts the transfer, without waiting for its thread."""
        self.is_cancelled = True
        if self._connection is not None:
            network.interrupt(self._connection)

    def finish(self, error: str) -> None:
        self.error = error
        self._entry = None  # a result that no rank asks for must not keep the memory
        self.done.set()

    def send(self, connection: Connection, host: str, ledger: _CopyLedger) -> _Outcome:
        """Offers the snapshot to the keeper on `host`, and sends it if that lacks it. Raises one of FAILURES."""
        self._connection = connection
        if self.is_cancelled:
            return _Outcome.OUTDATED
        ledger.add_holder(self.name, host)
        details = {"bytes": self._source.size, "attempt": self._attempt, TRAINING: self._training}
        reply = network.request(connection, {"op": "hold", "name": self.name, "reserve": not self.stamp, **details})
        if reply.get("superseded"):  # this node was frozen or cut off, and its rank has moved meanwhile
            return _Outcome.OUTDATED
        if not self.stamp:
            return _Outcome.RESERVED
        if reply["stamp"] == self.stamp.hex():  # sending it again would invalidate it for a while
            end_transfer(connection)
            return _Outcome.SENT

        memory = str(reply["memory"])
        digests = self._known_digests(ledger.take_last_sent(self.name), memory, reply["stamp"])
        try:
            send_snapshot(connection, self._source, self.stamp, digests)
        except SnapshotOverwritten:
            return _Outcome.OUTDATED
        ledger.set_last_sent(self.name, _RemoteCopy(self._source.inode, memory, self.stamp.hex(), digests))
        return _Outcome.SENT

    def _known_digests(self, last: _RemoteCopy | None, memory: str, stamp: str) -> ChunkDigests:
        """Returns the digests by which to skip chunks, if the neighbor's buffer is still as this keeper has left it."""
        if last is not None and (last.source, last.memory, last.stamp) == (self._source.inode, memory, stamp):
            return last.digests
        return {}


def _attempt_of(file: SnapshotFile, stamp: bytes) -> int:
    """Returns the attempt that has taken a snapshot, or 0 if that is unknown."""
    try:
        return int(file.record(stamp)["manifest"]["attempt"])
    except (ValueError, KeyError, TypeError):
        return 0


# --- All transfers ----------------------------------------------------------------------------------------------------


class _NoNeighbor(Exception):
    """No neighbor has taken a snapshot. The message says why the last one has not."""


class Replicator:
    """Sends snapshots to other keepers. Failed transfers are logged and do not affect training."""

    def __init__(self, store: MemoryStore, registry: KeeperRegistry, endpoint: KeeperEndpoint) -> None:
        self._store = store
        self._registry = registry
        self._endpoint = endpoint
        switch = endpoint.address.switch
        self._neighbors = NeighborChoice(registry, endpoint.host, switch, endpoint.connected, store.stopped)
        self._ledger = _CopyLedger()
        self._lock = threading.Lock()
        self._transfers: dict[str, _OutgoingCopy] = {}  # by entry name; changed only under the lock

    # --- Sending ------------------------------------------------------------------------------------------------------

    def copy(self, name: str, wait: float, reserve: bool = False) -> str | None:
        """See `KeeperClient.copy`. The transfer goes on if its rank exits, and ends if the snapshot is replaced."""
        entry, _ = self._store.get(name, 0, claim=False, wait=0.0)
        try:
            transfer = _OutgoingCopy(name, entry)
        except ValueError as error:
            raise KeeperRefused(str(error)) from None
        if not (transfer.stamp or reserve):
            return "there is no snapshot"
        transfer = self._start_or_join(transfer)
        if not transfer.done.wait(wait):
            return None
        with self._lock:
            if self._transfers.get(name) is transfer:
                del self._transfers[name]
        return transfer.error

    def _start_or_join(self, transfer: _OutgoingCopy) -> _OutgoingCopy:
        """Returns the entry's transfer if that has the same snapshot. Otherwise replaces it with `transfer`."""
        with self._lock:
            previous = self._transfers.get(transfer.name)
            if previous is not None:
                if previous.content == transfer.content:
                    return previous
                previous.cancel()
            self._transfers[transfer.name] = transfer
            threading.Thread(target=self._run, args=(transfer,), name="send copy", daemon=True).start()
            return transfer

    def _run(self, transfer: _OutgoingCopy) -> None:
        """Runs a transfer in its own thread, and words its result for the rank."""
        error = ""
        try:
            if self._send_to_any(transfer) is _Outcome.OUTDATED:
                error = "the snapshot was overwritten"
        except _NoNeighbor as failure:
            error = str(failure)
        except Exception as failure:  # the rank must not take silence for success
            error = repr(failure)
        finally:
            transfer.finish(error)

    def _send_to_any(self, transfer: _OutgoingCopy) -> _Outcome:
        """Sends a snapshot to the first neighbor that takes it. Raises _NoNeighbor."""
        failure = "no other node has a keeper"
        for host, peer in self._neighbors.ranked():
            if known := self._neighbors.failures.get(host):  # waiting for it again would hold up every step
                failure = known
                continue
            try:
                with self._endpoint.connected(peer) as connection:
                    outcome = transfer.send(connection, host, self._ledger)
            except FAILURES as error:
                if transfer.is_cancelled:
                    return _Outcome.OUTDATED
                failure = f"{host}: {error}"
                self._endpoint.log(f"cannot copy {transfer.name} to {failure}")
                self._neighbors.avoid(host, failure)
                continue
            if outcome is not _Outcome.OUTDATED:
                self._on_taken(transfer, host, outcome)
            return outcome
        self._neighbors.expire_soon()  # the list may be from just before a spare replaced the neighbor
        raise _NoNeighbor(failure)

    def _on_taken(self, transfer: _OutgoingCopy, host: str, outcome: _Outcome) -> None:
        """Makes `host` the holder of the copy, or has it release the copy if the entry has gone meanwhile."""
        self._neighbors.preferred = host
        is_released = transfer.name not in self._store.entries()  # as before the next training
        if is_released and not transfer.is_cancelled:  # otherwise `drop_copy` does that
            self._drop_remote(transfer.name, {host})
        elif outcome is _Outcome.SENT:
            self._register_holder(transfer.name, host)

    # --- Registering and releasing copies -----------------------------------------------------------------------------

    def _register_holder(self, name: str, host: str) -> None:
        """Has any other node release its copy, which is older than the one that `host` now has."""
        if not self._ledger.is_registered(name, host):
            _, previous = self._registry.locate_copy(name)
            self._registry.record_copy(name, self._endpoint.host, host)
            self._ledger.set_registered(name, host)
            self._ledger.add_holder(name, previous)
        self._drop_remote(name, self._ledger.holders(name) - {host})

    def drop_copy(self, name: str) -> None:
        """Releases the copy of a dropped entry, which would otherwise fill the neighbor, and be restored later."""
        with self._lock:
            if transfer := self._transfers.pop(name, None):
                transfer.cancel()
        origin, holder = self._registry.locate_copy(name)
        holders = self._ledger.holders(name)
        if origin == self._endpoint.host:
            holders.add(holder)
        self._drop_remote(name, holders)

    def _drop_remote(self, name: str, hosts: set[str]) -> None:
        """Asks these holders of a copy to release it. It skips those that are lost or have failed."""
        hosts = hosts - set(self._neighbors.failures)  # they are asked after a later copy
        self._ledger.remove_holders(name, hosts)
        if not hosts:
            return
        for host, peer in [(self._endpoint.host, self._endpoint.address), *self._neighbors.ranked()]:
            if host in hosts:
                with contextlib.suppress(*FAILURES), self._endpoint.connected(peer) as connection:
                    network.request(connection, {"op": "drop", "name": name})

    def forget_neighbors(self) -> None:
        """Drops what is cached from the registry. Call it when a rank restarts: a spare may have changed that."""
        self._neighbors.expire_now()
        self._ledger.forget_registrations()
