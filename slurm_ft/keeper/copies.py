"""Copies snapshots to the keeper on another node (`--copies 2`), so a spare can resume a failed node's state.

A keeper sends a snapshot when its rank asks for that, and holds those that other keepers send (held_copies.py).

Each snapshot has its own TCP stream. If the neighbor fails, the next snapshot goes elsewhere (neighbor_choice.py).
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from slurm_ft.keeper import network
from slurm_ft.keeper.held_copies import HeldCopies
from slurm_ft.keeper.memory_format import SnapshotFile
from slurm_ft.keeper.neighbor_choice import NeighborChoice
from slurm_ft.keeper.neighbors import KeeperAddress, KeeperRegistry
from slurm_ft.keeper.network import FAILURES, STALL_TIMEOUT
from slurm_ft.keeper.protocol import TRAINING, KeeperRefused
from slurm_ft.keeper.sending import ChunkDigests, SnapshotOverwritten, end_transfer, send_snapshot
from slurm_ft.keeper.store import HeldDescriptors, MemoryStore
from slurm_ft.wire.peer_stream import Connection

REGISTER_INTERVAL = 2.0
"""Seconds between the attempts to write this keeper's address, as on a full disk."""


class _NoNeighbor(Exception):
    """No neighbor has taken a snapshot. The message says why the last one has not."""


class RemoteCopy(NamedTuple):
    """A neighbor's copy as this keeper has left it: which buffers it was sent from and to, and what it holds."""

    source: int
    memory: str
    stamp: str
    digests: ChunkDigests


class OutgoingCopy:
    """One snapshot on its way to a neighbor. Without a stamp, the neighbor only allocates the memory for one."""

    def __init__(self, name: str, entry: HeldDescriptors) -> None:
        """Raises ValueError if the entry is no snapshot buffer."""
        self.name = name
        self.entry = entry
        self.source = SnapshotFile(entry.descriptors[0])
        self.stamp = self.source.stamp
        self.content = self.source.inode, self.stamp
        self.attempt = _attempt_of(self.source, self.stamp)
        self.connection: Connection | None = None
        self.is_cancelled = False
        self.done = threading.Event()
        self.error = ""

    def cancel(self) -> None:
        self.is_cancelled = True
        if self.connection is not None:
            network.interrupt(self.connection)


class Replicator:
    """Exchanges snapshots with other keepers. Failed transfers are logged and do not affect training."""

    def __init__(
        self,
        store: MemoryStore,
        registry: KeeperRegistry,
        host: str,
        address: str,
        switch: str,
        key: bytes,
        stall: float = STALL_TIMEOUT,
    ) -> None:
        """Binds the listening socket. Raises OSError."""
        self._store = store
        self._registry = registry
        self._host = host
        self._key = key
        self._stall = stall
        self._held = HeldCopies(store)
        self.listener = network.Listener(address, key, stall, self._log)
        self.listener.operations |= {"hold": self._held.hold, "drop": self._held.drop, "ping": _answer_ping}
        self._address = KeeperAddress(address, self.listener.port, switch)
        self._last_message = ""

        self._neighbors = NeighborChoice(registry, host, switch, self._connected, store.stopped)
        self._lock = threading.Lock()
        self._transfers: dict[str, OutgoingCopy] = {}  # by entry name; changed only under the lock

        # What the neighbors have, by entry name.
        self._remote_copies: dict[str, RemoteCopy] = {}
        self._holders: defaultdict[str, set[str]] = defaultdict(set)  # also those that have only allocated
        self._registered_holders: dict[str, str] = {}

    def listen(self, on_registered: Callable[[], object] = lambda: None) -> None:
        """Starts accepting copies from other keepers. Calls `on_registered` once they can find this one's address."""
        self.listener.start()
        if self._registry.register(self._host, self._address):
            on_registered()
        else:
            self._log("cannot write its address to the run folder, so other nodes cannot reach it yet")
            threading.Thread(target=self._register_later, args=(on_registered,), name="register", daemon=True).start()

    def _register_later(self, on_registered: Callable[[], object]) -> None:
        while not self._store.stopped.wait(REGISTER_INTERVAL):
            if self._registry.register(self._host, self._address):
                on_registered()
                return

    def _log(self, message: str) -> None:
        """Logs `message`, unless it repeats the previous one."""
        if message != self._last_message:
            self._last_message = message
            print(f"slurm-ft keeper on {self._host}: {message}", file=sys.stderr, flush=True)

    # --- Sending local snapshots --------------------------------------------------------------------------------------

    def copy(self, name: str, wait: float, reserve: bool = False) -> str | None:
        """See `KeeperClient.copy`. The transfer goes on if its rank exits, and ends if the snapshot is replaced."""
        entry, _ = self._store.get(name, 0, claim=False, wait=0.0)
        try:
            transfer = OutgoingCopy(name, entry)
        except ValueError as error:
            raise KeeperRefused(str(error)) from None
        if not (transfer.stamp or reserve):
            return "there is no snapshot"
        with self._lock:
            previous = self._transfers.get(name)
            if previous is not None and previous.content == transfer.content:
                transfer = previous
            else:
                if previous is not None:
                    previous.cancel()
                self._transfers[name] = transfer
                threading.Thread(target=self._run, args=(transfer,), name="send copy", daemon=True).start()
        if not transfer.done.wait(wait):
            return None
        with self._lock:
            if self._transfers.get(name) is transfer:
                del self._transfers[name]
        return transfer.error

    def _run(self, transfer: OutgoingCopy) -> None:
        try:
            self._send_to_any(transfer)
        except _NoNeighbor as error:
            transfer.error = str(error)
        except SnapshotOverwritten:
            transfer.error = "the snapshot was overwritten"
        except Exception as error:  # the rank must not take silence for success
            transfer.error = repr(error)
        finally:
            del transfer.entry  # a result that no rank asks for must not keep the memory
            transfer.done.set()

    def _send_to_any(self, transfer: OutgoingCopy) -> None:
        """Sends a snapshot to the first neighbor that takes it. Raises _NoNeighbor or SnapshotOverwritten."""
        failure = "no other node has a keeper"
        for host, peer in self._neighbors.ranked():
            if known := self._neighbors.failures.get(host):  # waiting for it again would hold up every step
                failure = known
                continue
            try:
                self._send(transfer, host, peer)
            except FAILURES as error:
                if transfer.is_cancelled:
                    raise SnapshotOverwritten from None
                failure = f"{host}: {error}"
                self._log(f"cannot copy {transfer.name} to {failure}")
                self._neighbors.avoid(host, failure)
                continue
            self._neighbors.preferred = host
            is_released = transfer.name not in self._store.entries()  # as before the next training
            if is_released and not transfer.is_cancelled:  # otherwise `drop_copy` does that
                self._drop_remote(transfer.name, {host})
            elif transfer.stamp:
                self._register_holder(transfer.name, host)
            return
        self._neighbors.expire_soon()  # the list may be from just before a spare replaced the neighbor
        raise _NoNeighbor(failure)

    def _send(self, transfer: OutgoingCopy, host: str, peer: KeeperAddress) -> None:
        name = transfer.name
        source = transfer.source
        with self._connected(peer) as connection:
            transfer.connection = connection
            if transfer.is_cancelled:
                raise SnapshotOverwritten
            self._holders[name].add(host)
            details = {
                "bytes": source.size,
                "attempt": transfer.attempt,
                TRAINING: transfer.entry.meta.get(TRAINING, ""),
            }
            reply = network.request(connection, {"op": "hold", "name": name, "reserve": not transfer.stamp, **details})
            if reply.get("superseded"):  # this node was frozen or cut off, and its rank has moved meanwhile
                raise SnapshotOverwritten
            if not transfer.stamp:
                return
            if reply["stamp"] == transfer.stamp.hex():  # sending it again would invalidate it for a while
                end_transfer(connection)
                return
            memory = str(reply["memory"])
            last = self._remote_copies.pop(name, None)
            # Chunks may be skipped only if the neighbor's buffer is still as this keeper has left it.
            digests = {}
            if last is not None and (last.source, last.memory, last.stamp) == (source.inode, memory, reply["stamp"]):
                digests = last.digests
            send_snapshot(connection, source, transfer.stamp, digests)
            self._remote_copies[name] = RemoteCopy(source.inode, memory, transfer.stamp.hex(), digests)

    def _register_holder(self, name: str, host: str) -> None:
        """Has any other node release its copy, which is older than the one that `host` now has."""
        if self._registered_holders.get(name) != host:
            _, previous = self._registry.locate_copy(name)
            self._registry.record_copy(name, self._host, host)
            self._registered_holders[name] = host
            self._holders[name].add(previous)
        self._drop_remote(name, self._holders[name] - {host})

    def drop_copy(self, name: str) -> None:
        """Releases the copy of a dropped entry, which would otherwise fill the neighbor, and be restored later."""
        with self._lock:
            if transfer := self._transfers.pop(name, None):
                transfer.cancel()
        origin, holder = self._registry.locate_copy(name)
        holders = set(self._holders[name])
        if origin == self._host:
            holders.add(holder)
        self._drop_remote(name, holders)

    def _drop_remote(self, name: str, hosts: set[str]) -> None:
        """Asks these holders of a copy to release it. It skips those that are lost or have failed."""
        hosts = hosts - set(self._neighbors.failures)  # they are asked after a later copy
        self._holders[name] -= hosts
        if not hosts:
            return
        for host, peer in [(self._host, self._address), *self._neighbors.ranked()]:
            if host in hosts:
                with contextlib.suppress(*FAILURES), self._connected(peer) as connection:
                    network.request(connection, {"op": "drop", "name": name})

    def _connected(self, peer: KeeperAddress) -> contextlib.AbstractContextManager[Connection]:
        return network.connected(peer, self._key, self._stall)

    def forget_neighbors(self) -> None:
        """Drops what is cached from the registry. Call it when a rank restarts: a spare may have changed that."""
        self._neighbors.expire_now()
        self._registered_holders = {}


def _answer_ping(connection: Connection, request: dict[str, Any]) -> None:
    connection.send_message({"ok": True})


def _attempt_of(file: SnapshotFile, stamp: bytes) -> int:
    """Returns the attempt that has taken a snapshot, or 0 if that is unknown."""
    try:
        return int(file.record(stamp)["manifest"]["attempt"])
    except (ValueError, KeyError, TypeError):
        return 0
