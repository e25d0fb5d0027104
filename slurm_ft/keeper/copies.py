"""Replicates snapshots to the keeper on another node (`--copies 2`), so a spare can resume a failed node's state.

Each keeper sends its ranks' snapshots to a neighbor: at full speed when a rank asks (`copy_now`), and otherwise in the
background (`run`). It stores those that other keepers send, and fetches a newer remote copy when a rank claims its
state (`fetch_if_newer`).

A copy needs as much memory as the original: two snapshots, so that one stays complete while the next arrives. It is
stored as `copy.NAME` and owned by the keeper process.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import socket
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from slurm_ft.keeper import network
from slurm_ft.keeper.memory_format import SnapshotFile, SnapshotInfo
from slurm_ft.keeper.neighbors import KeeperAddress, KeeperRegistry, Neighbor, rank_neighbors
from slurm_ft.keeper.network import FAILURES, STALL_TIMEOUT
from slurm_ft.keeper.protocol import META_BYTES, NAME_PATTERN, KeeperRefused
from slurm_ft.keeper.sending import (
    ChunkDigests,
    SnapshotOverwritten,
    await_ready,
    layout_digest,
    receive_snapshot,
    send_ready,
    send_snapshot,
)
from slurm_ft.keeper.store import Entry, MemoryStore
from slurm_ft.wire.peer_stream import Connection

PREFIX = "copy."
DUTY_CYCLE = 0.25
"""The fraction of time that a transfer spends sending, unless a rank waits for it. The pauses leave CPU and bandwidth
for training."""
POLL_INTERVAL = 0.2
"""Seconds between checks for new snapshots and for shutdown."""
RETRY_DELAY = 30.0
"""Seconds before retrying a keeper that failed or was full. Also the lifetime of the cached neighbor list."""
STARTUP_DELAY = 3.0
"""Seconds to wait for the other keepers to register. Otherwise all might choose the first one as neighbor."""


def latest_common_snapshots(snapshots: Mapping[str, Sequence[SnapshotInfo]]) -> dict[str, SnapshotInfo]:
    """Selects each entry's snapshot of the latest training step that all local ranks of its replica have.

    The ranks of a replica must all resume from the same training step.
    """
    groups: dict[str, list[str]] = {}
    for name in snapshots:
        without_rank = re.sub(r"-\d+", "", name, count=1)
        groups.setdefault(without_rank, []).append(name)
    chosen = {}
    for names in groups.values():
        steps = set.intersection(*({snapshot.step for snapshot in snapshots[name]} for name in names))
        if not steps:
            continue
        for name in names:
            chosen[name] = next(snapshot for snapshot in snapshots[name] if snapshot.step == max(steps))
    return chosen


class RemoteCopy(NamedTuple):
    """The state of a neighbor's copy: its buffer ID, its latest snapshot number, and its chunk digests."""

    memory: str
    number: int
    digests: ChunkDigests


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
        multi_node: bool = False,
    ) -> None:
        """Binds the listening socket. `multi_node` says whether a replica has several nodes. Raises OSError."""
        self._store = store
        self._registry = registry
        self._host = host
        self._key = key
        self._stall = stall
        self._multi_node = multi_node
        self.listener = network.Listener(address, key, stall, self._log)
        self.listener.operations |= {"hold": self._receive_copy, "give": self._return_copy, "drop": self._drop}
        self._address = KeeperAddress(address, self.listener.port, switch)
        self._last_message = ""

        # Shared by the threads that serve other keepers, and changed only under the lock.
        self._lock = threading.Lock()
        self._writers: dict[str, Connection] = {}
        self._write_locks: dict[str, threading.Lock] = {}

        # The keys are entry names. An entry is sent by one thread at a time, which holds its lock.
        self._send_locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        self._copied: dict[str, SnapshotInfo] = {}
        self._remote_copies: dict[str, RemoteCopy] = {}
        self._unthrottled: set[str] = set()  # their last snapshot was overwritten while it was being sent
        self._snapshot_cache: dict[str, tuple[tuple[int, int], list[SnapshotInfo]]] = {}

        # The choice of a neighbor.
        self._neighbor = ""
        self._last_failure = "no other node has a keeper"
        self._candidates: list[Neighbor] = []
        self._candidates_expire = 0.0
        self._retry_at: dict[str, float] = {}  # by node
        self._registered_holders: dict[str, str] = {}  # by entry name; a rank's claim also removes its entry

    def listen(self) -> None:
        """Starts accepting copies from other keepers, and publishes this keeper's address."""
        self.listener.start()
        self._registry.register(self._host, self._address)

    def start(self) -> None:
        """Starts sending copies in the background."""
        threading.Thread(target=self.run, name="send copies", daemon=True).start()

    def _log(self, message: str) -> None:
        """Logs `message`, unless it repeats the previous one."""
        if message != self._last_message:
            self._last_message = message
            print(f"slurm-ft keeper on {self._host}: {message}", file=sys.stderr, flush=True)

    # --- Sending local snapshots --------------------------------------------------------------------------------------

    def run(self) -> None:
        """Sends new snapshots until the keeper stops."""
        self._store.stopped.wait(STARTUP_DELAY)
        while not self._store.stopped.wait(POLL_INTERVAL):
            self.send_new()

    def send_new(self) -> None:
        """Sends the local ranks' snapshots that have not been copied yet."""
        owned = self._store.owned().items()
        entries = {name: entry for name, entry in owned if not name.startswith(PREFIX) and not entry.meta.get("asks")}
        snapshots = {}
        for name, entry in entries.items():
            with contextlib.suppress(ValueError, OSError):
                snapshots[name] = self._snapshots(name, SnapshotFile(entry.descriptors[0]))
        started = time.monotonic()
        latest = latest_common_snapshots(snapshots)
        new = {name: item for name, item in latest.items() if self._copied.get(name) != item}
        for name, snapshot in new.items():
            self._copy(name, entries[name], snapshot, 1.0 if name in self._unthrottled else DUTY_CYCLE)
        # The replica's other nodes hold two snapshots, so a copy that is two behind is useless. Have the ranks leave
        # time for all copies of this node.
        if self._multi_node:
            for name in new:
                seconds = 2 * (time.monotonic() - started + POLL_INTERVAL)
                SnapshotFile(entries[name].descriptors[0]).set_copy_seconds(seconds)

    def copy_now(self, name: str) -> str:
        """Copies an entry's newest snapshot at full speed, in the caller's thread. Returns why that failed, or ""."""
        entry, _ = self._store.get(name, 0, claim=False, wait=0.0)
        snapshots = SnapshotFile(entry.descriptors[0]).snapshots()
        return self._copy(name, entry, snapshots[0], 1.0) if snapshots else "there is no snapshot"

    def _snapshots(self, name: str, source: SnapshotFile) -> list[SnapshotInfo]:
        """Returns the complete snapshots in `source`, cached until its commit word changes."""
        version = source.inode, source.commit_word
        if name not in self._snapshot_cache or self._snapshot_cache[name][0] != version:
            self._snapshot_cache[name] = version, source.snapshots()
        return self._snapshot_cache[name][1]

    def _copy(self, name: str, entry: Entry, snapshot: SnapshotInfo, duty_cycle: float) -> str:
        """Returns why no neighbor has the snapshot, or ""."""
        with self._lock:
            send_lock = self._send_locks[name]
        source = SnapshotFile(entry.descriptors[0])
        started = time.monotonic()
        with send_lock:
            for host, peer in self._neighbors():
                try:
                    self._send(name, entry, source, snapshot, peer, duty_cycle)
                except SnapshotOverwritten:
                    self._slow_down(name, source, time.monotonic() - started)
                    return "the snapshot was overwritten"
                except FAILURES as error:
                    self._retry_at[host] = time.monotonic() + RETRY_DELAY
                    self._remote_copies.pop(name, None)
                    self._last_failure = f"{host}: {error}"
                    self._log(f"cannot copy {name} to {self._last_failure}")
                    continue
                self._register_holder(name, host)
                source.set_copy_seconds(time.monotonic() - started)
                self._unthrottled.discard(name)
                self._neighbor = host
                self._copied[name] = snapshot
                return ""
        return self._last_failure

    def _slow_down(self, name: str, source: SnapshotFile, seconds: float) -> None:
        """Asks the rank to take snapshots less often, and has the next one sent without pauses."""
        source.set_copy_seconds(2 * seconds)
        if name in self._unthrottled:
            self._log(f"snapshots of {name} come faster than they can be copied; increase keep(every=...)")
        self._unthrottled.add(name)

    def _neighbors(self) -> list[Neighbor]:
        """Returns the neighbors that have not failed recently, in order of preference."""
        now = time.monotonic()
        if now >= self._candidates_expire:
            known = dict(self._candidates)
            self._candidates = self._registry.neighbors(self._host)
            for host, address in self._candidates:
                if known.get(host, address) != address:  # a new keeper has replaced the one that failed
                    self._retry_at.pop(host, None)
            self._candidates_expire = now + (RETRY_DELAY if self._candidates else STARTUP_DELAY)
        available = [neighbor for neighbor in self._candidates if self._retry_at.get(neighbor[0], 0.0) < now]
        if not available:  # a spare may have replaced the only neighbor
            self._candidates_expire = min(self._candidates_expire, now + STARTUP_DELAY)
        return rank_neighbors(available, self._address.switch, self._neighbor)

    def _send(
        self,
        name: str,
        entry: Entry,
        source: SnapshotFile,
        snapshot: SnapshotInfo,
        peer: KeeperAddress,
        duty_cycle: float,
    ) -> None:
        with self._connected(peer) as connection:
            request = {
                "op": "hold",
                "name": name,
                "bytes": source.size,
                "meta": entry.meta,
                "head": layout_digest(source),
                "snapshot": [snapshot.step, snapshot.checksum],
            }
            reply = network.request(connection, request)
            if reply.get("has"):
                return
            memory = str(reply["memory"])
            number = int(reply["number"])
            last = self._remote_copies.pop(name, None)
            # Chunks may be skipped only if the neighbor's buffer is still as this keeper has left it.
            digests = {}
            if last is not None and (last.memory, last.number) == (memory, number):
                digests = last.digests
            send_snapshot(connection, source, snapshot, number + 1, digests, duty_cycle, self._store.stopped)
            self._remote_copies[name] = RemoteCopy(memory, number + 1, digests)

    def _register_holder(self, name: str, host: str) -> None:
        if self._registered_holders.get(name) != host:
            _, previous = self._registry.locate_copy(name)
            self._registry.record_copy(name, self._host, host)
            self._registered_holders[name] = host
            is_in_use = any(previous == candidate for candidate, _ in self._candidates)  # a lost node would not answer
            if previous != host and is_in_use:
                self._drop_remote(name, previous)

    def drop_copy(self, name: str) -> None:
        """Follows the drop of a local entry. Its copy would otherwise fill the neighbor, and answer the next claim."""
        self._copied.pop(name, None)
        origin, holder = self._registry.locate_copy(name)
        if origin == self._host:
            self._drop_remote(name, holder)

    def _drop_remote(self, name: str, host: str) -> None:
        """Asks the holder of a copy to release it."""
        peer = self._registry.find(host)
        if peer is not None:
            with contextlib.suppress(*FAILURES), self._connected(peer) as connection:
                network.request(connection, {"op": "drop", "name": name})

    def _connected(self, peer: KeeperAddress) -> contextlib.AbstractContextManager[Connection]:
        return network.connected(peer, self._key, self._stall)

    # --- Fetching a copy ----------------------------------------------------------------------------------------------

    def fetch_if_newer(self, name: str, pid: int, include_previous: bool) -> str:
        """Fetches a neighbor's copy of `name` for process `pid`, if it is newer than the local entry.

        With `include_previous`, also fetches the previous snapshot. Returns the neighbor's name, or '' if nothing was
        fetched.
        """
        self._registered_holders.pop(name, None)  # another node may have changed the registry
        self._candidates_expire = 0.0  # a spare may have replaced a neighbor
        origin, holder = self._registry.locate_copy(name)
        local_step = self._latest_step(name)
        peer = self._registry.find(holder) if holder else None
        has_the_original = origin == self._host and local_step >= 0
        if peer is None or has_the_original:
            return ""
        try:
            with self._connected(peer) as connection:
                self._fetch(connection, name, pid, include_previous, local_step)
        except FAILURES as error:
            self._log(f"cannot fetch the copy of {name} from {holder}: {error}")
            return ""
        self._registry.record_copy(name, self._host, holder)
        return holder

    def _latest_step(self, name: str) -> int:
        """Returns the training step of the latest local snapshot, or -1 if there is none."""
        with contextlib.suppress(KeeperRefused, ValueError, OSError):
            entry, _ = self._store.get(name, 0, claim=False, wait=0.0)
            return max((snapshot.step for snapshot in SnapshotFile(entry.descriptors[0]).snapshots()), default=-1)
        return -1

    def _fetch(self, connection: Connection, name: str, pid: int, include_previous: bool, newer_than: int) -> None:
        reply = network.request(
            connection, {"op": "give", "name": name, "include_previous": include_previous, "newer_than": newer_than}
        )
        size = int(reply["bytes"])
        descriptor = self._store.allocate(size)
        try:
            send_ready(connection)
            for _ in range(int(reply["snapshots"])):
                receive_snapshot(connection, descriptor, size)
                send_ready(connection)
            self._store.put(name, dict(reply["meta"]), [descriptor], pid)
        except BaseException:
            os.close(descriptor)
            raise

    # --- Serving other keepers ----------------------------------------------------------------------------------------

    def _receive_copy(self, connection: Connection, request: dict[str, Any]) -> None:
        """Receives a snapshot. If the layout changed, a new buffer replaces the old one after the transfer."""
        name = _name_of_copy(request)
        size = int(request["bytes"])
        meta = dict(request["meta"])
        digest = str(request["head"])
        if len(repr(meta)) > META_BYTES:
            raise KeeperRefused(f"meta has more than {META_BYTES} bytes")
        with self._exclusive_writer(name, connection):
            entry = self._find_entry(name)
            if entry is not None and (entry.bytes, entry.meta["head"], entry.meta["meta"]) == (size, digest, meta):
                copy = SnapshotFile(entry.descriptors[0])
                for held in copy.snapshots():
                    if [held.step, held.checksum] == request.get("snapshot"):  # training has resumed from it
                        copy.discard_after(held.number)
                        connection.send_message({"ok": True, "has": True})
                        return
                connection.send_message({"ok": True, "memory": entry.meta["memory"], "number": copy.commit_word})
                receive_snapshot(connection, entry.descriptors[0], size)
                send_ready(connection)
                return
            copy_meta = {"head": digest, "meta": meta, "memory": secrets.token_hex(8)}
            descriptor = self._store.allocate(size)
            try:
                connection.send_message({"ok": True, "memory": copy_meta["memory"], "number": 0})
                receive_snapshot(connection, descriptor, size)
                self._store.put(name, copy_meta, [descriptor], os.getpid())
            except BaseException:
                os.close(descriptor)
                raise
            send_ready(connection)

    def _return_copy(self, connection: Connection, request: dict[str, Any]) -> None:
        entry = self._find_entry(_name_of_copy(request))
        if entry is None:
            raise KeeperRefused("this keeper has no copy of the entry")
        source = SnapshotFile(entry.descriptors[0])
        count = 2 if request["include_previous"] else 1
        snapshots = source.snapshots()[:count]
        if not snapshots:
            raise KeeperRefused("this keeper has no copy of the entry")
        if snapshots[0].step <= int(request["newer_than"]):
            raise KeeperRefused(f"the copy is from training step {snapshots[0].step}, which is not newer")
        details = {"bytes": source.size, "meta": entry.meta["meta"], "snapshots": len(snapshots)}
        connection.send_message({"ok": True, **details})
        await_ready(connection)
        for number, snapshot in enumerate(reversed(snapshots), 1):
            send_snapshot(connection, source, snapshot, number, {}, 1.0, self._store.stopped)

    def _drop(self, connection: Connection, request: dict[str, Any]) -> None:
        self._store.drop(_name_of_copy(request), os.getpid())
        connection.send_message({"ok": True})

    def _find_entry(self, name: str) -> Entry | None:
        with contextlib.suppress(KeeperRefused):
            return self._store.get(name, os.getpid(), claim=False, wait=0.0)[0]
        return None

    @contextlib.contextmanager
    def _exclusive_writer(self, name: str, connection: Connection) -> Iterator[None]:
        """Makes `connection` the only writer of a copy. The newest connection wins, since the replica moved there."""
        with self._lock:
            previous = self._writers.get(name)
            self._writers[name] = connection
            write_lock = self._write_locks.setdefault(name, threading.Lock())
        if previous is not None:
            with contextlib.suppress(OSError):
                previous.stream.shutdown(socket.SHUT_RDWR)
        with write_lock:
            try:
                yield
            finally:
                with self._lock:
                    if self._writers[name] is connection:
                        del self._writers[name]


def _name_of_copy(request: dict[str, Any]) -> str:
    name = PREFIX + str(request["name"])
    if not NAME_PATTERN.fullmatch(name):
        raise KeeperRefused("invalid entry name")
    return name
