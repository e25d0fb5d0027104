"""Copies of a host's snapshots in a neighbor's memory (`--copies 2`): a spare that takes the place of a dead host goes
on from there.

Each keeper does three things: it sends what its ranks have kept to the neighbor that neighbors.py names (`run`),
takes what others send (`_hold`), and when a rank claims a state that is newer elsewhere, brings it first (`bring`).

A copy needs as much memory as the state itself: two snapshots, so that one is whole while the other arrives. It is held
as `copy.NAME` and belongs to the keeper.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import secrets
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from slurm_ft.keeper.memory_format import SnapshotFile, SnapshotInfo
from slurm_ft.keeper.neighbors import KeeperAddress, KeeperRegistry, Neighbor, rank_neighbors
from slurm_ft.keeper.protocol import META_BYTES, NAME_PATTERN, KeeperRefused
from slurm_ft.keeper.sending import (
    ChunkDigests,
    SnapshotOverwritten,
    allocation_timeout,
    await_ready,
    layout_digest,
    receive_snapshot,
    send_ready,
    send_snapshot,
)
from slurm_ft.keeper.store import Entry, MemoryStore
from slurm_ft.peer_stream import (
    HANDSHAKE_SECONDS,
    Connection,
    Refused,
    TransportError,
    client_handshake,
    server_handshake,
)

PURPOSE = b"slurm-ft copies of kept state, version 1"
PREFIX = "copy."
DUTY_CYCLE = 0.25
"""Of the time in which a copy is sent. The rest is the training's."""
POLL_INTERVAL = 0.2
"""Seconds between two looks for new snapshots, and for the end of the keeper."""
STALL_TIMEOUT = 10.0
CONNECT_TIMEOUT = 2.0
"""Seconds within which a keeper that is there answers a connection."""
RETRY_DELAY = 30.0
"""Seconds for which a keeper that failed, or has no room, is not asked again, and a list of neighbors is used."""
STARTUP_DELAY = 3.0
"""Seconds in which keepers that are started together are all there: before that all might choose the first one."""
KEEPALIVE = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)
"""A host that is gone without a word is found after 11 s, also while nothing is to be sent."""
MAX_UNAUTHENTICATED = 64
"""Connections that have not proved themselves; more than that are closed at once."""

FAILURES = (OSError, TransportError, KeeperRefused, ValueError)


def latest_common_snapshots(found: Mapping[str, Sequence[SnapshotInfo]]) -> dict[str, SnapshotInfo]:
    """For each name its newest snapshot of a step that all ranks of its replica on this host have: what they go on from
    must be of one step."""
    groups: dict[str, list[str]] = {}
    for name in found:
        groups.setdefault(re.sub(r"-\d+", "", name, count=1), []).append(name)
    chosen = {}
    for names in groups.values():
        steps = set.intersection(*({snapshot.step for snapshot in found[name]} for name in names))
        for name in names if steps else ():
            chosen[name] = next(snapshot for snapshot in found[name] if snapshot.step == max(steps))
    return chosen


class RemoteCopy(NamedTuple):
    """What a neighbor has of a name: in which memory, the number of its newest snapshot there, and its chunks."""

    memory: str
    number: int
    known: ChunkDigests


class _Listener(socketserver.ThreadingTCPServer):
    """Serves keepers on a port of its own, on all addresses of this host."""

    daemon_threads, block_on_close = True, False

    def __init__(self, copies: Replicator) -> None:
        dual = socket.has_dualstack_ipv6()
        self.address_family = socket.AF_INET6 if dual else socket.AF_INET
        super().__init__(("", 0), None, bind_and_activate=False)  # type: ignore[arg-type]
        self.socket.close()
        self.socket = socket.create_server(("", 0), family=self.address_family, backlog=128, dualstack_ipv6=dual)
        self._copies = copies

    def finish_request(self, request: Any, client_address: Any) -> None:
        self._copies.serve(request)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._copies.strangers < MAX_UNAUTHENTICATED


class Replicator:
    """The copies of one keeper. Whatever goes wrong with them is a line in the keeper's log."""

    def __init__(
        self, shelf: MemoryStore, directory: KeeperRegistry, host: str, address: str, switch: str, key: bytes
    ) -> None:
        """Listens from now on. Raises OSError."""
        self._shelf, self._directory, self._host, self._key = shelf, directory, host, key
        self._listener = _Listener(self)
        self._place = KeeperAddress(address, self._listener.socket.getsockname()[1], switch)
        self.strangers = 0
        self._lock = threading.Lock()
        self._writers: dict[str, Connection] = {}
        self._names: dict[str, threading.Lock] = {}
        self._done: dict[str, SnapshotInfo] = {}
        self._sent: dict[str, RemoteCopy] = {}
        self._hurried: set[str] = set()
        self._whole: dict[str, tuple[tuple[int, int], list[SnapshotInfo]]] = {}
        self._neighbor = ""
        self._near: list[Neighbor] = []
        self._near_until = 0.0
        self._avoided: dict[str, float] = {}
        self._told: dict[str, str] = {}
        self._said = ""

    def listen(self) -> None:
        """Take copies of others."""
        threading.Thread(
            target=self._listener.serve_forever, args=(POLL_INTERVAL,), name="copies of others", daemon=True
        ).start()
        self._directory.enter(self._host, self._place)

    def start(self) -> None:
        """Take copies of others, and send our own."""
        self.listen()
        threading.Thread(target=self.run, name="own copies", daemon=True).start()

    def close(self) -> None:
        """Take no more."""
        self._listener.shutdown()
        self._listener.server_close()

    def _say(self, words: str) -> None:
        """Once, as long as it stays the same."""
        if words != self._said:
            self._said = words
            print(f"slurm-ft keeper on {self._host}: {words}", file=sys.stderr, flush=True)

    # --- what this host sends --------------------------------------------------------------------------

    def run(self) -> None:
        """Send new snapshots until the keeper ends."""
        self._shelf.stopped.wait(STARTUP_DELAY)
        while not self._shelf.stopped.wait(POLL_INTERVAL):
            self.look()

    def look(self) -> None:
        """Send what is new."""
        held = {name: item for name, item in self._shelf.owned().items() if not name.startswith(PREFIX)}
        found = {}
        for name, item in held.items():
            with contextlib.suppress(ValueError, OSError):
                found[name] = self._snapshots(name, SnapshotFile(item.descriptors[0]))
        for name, snapshot in latest_common_snapshots(found).items():
            if self._done.get(name) != snapshot:
                self._copy(name, held[name], snapshot)

    def _snapshots(self, name: str, source: SnapshotFile) -> list[SnapshotInfo]:
        """Records are read only when there is a new one."""
        about = source.inode, source.word
        if name not in self._whole or self._whole[name][0] != about:
            self._whole[name] = about, source.snapshots()
        return self._whole[name][1]

    def _copy(self, name: str, item: Entry, snapshot: SnapshotInfo) -> None:
        source, begin = SnapshotFile(item.descriptors[0]), time.monotonic()
        for host, place in self._neighbors():
            try:
                self._send(name, item, source, snapshot, host, place)
            except SnapshotOverwritten:
                # The rank takes its next ones later, and this time nothing is waited for.
                source.tell_away(2 * (time.monotonic() - begin))
                if name in self._hurried:
                    self._say(f"snapshots of {name} come faster than they can be copied; keep(every=...) slows them")
                self._hurried.add(name)
                return
            except FAILURES as error:
                self._avoided[host] = time.monotonic() + RETRY_DELAY
                self._sent.pop(name, None)
                self._say(f"{host} takes no copy of {name}: {error}")
                continue
            source.tell_away(time.monotonic() - begin)
            self._hurried.discard(name)
            self._neighbor, self._done[name] = host, snapshot
            return

    def _neighbors(self) -> list[Neighbor]:
        """Who may take a copy, the best first."""
        now = time.monotonic()
        if now >= self._near_until:
            self._near = self._directory.neighbors(self._host)
            self._near_until = now + (RETRY_DELAY if self._near else STARTUP_DELAY)
        able = [item for item in self._near if self._avoided.get(item[0], 0.0) < now]
        return rank_neighbors(able, self._place.switch, self._neighbor)

    def _send(
        self, name: str, item: Entry, source: SnapshotFile, snapshot: SnapshotInfo, host: str, place: KeeperAddress
    ) -> None:
        with self._connected(place) as connection:
            about = {"op": "hold", "name": name, "bytes": source.size, "meta": item.meta, "head": layout_digest(source)}
            answer = _request(connection, about)
            memory, number = str(answer["memory"]), int(answer["number"])
            last = self._sent.pop(name, None)
            known = last.known if last is not None and (last.memory, last.number) == (memory, number) else {}
            share = 1.0 if name in self._hurried else DUTY_CYCLE
            send_snapshot(connection, source, snapshot, number + 1, known, share, self._shelf.stopped)
            self._sent[name] = RemoteCopy(memory, number + 1, known)
        if self._told.get(name) != host:
            _, before = self._directory.locate_copy(name)
            self._directory.tell_copy(name, self._host, host)
            self._told[name] = host
            if before not in ("", host):
                self._give_up(name, before)

    def _give_up(self, name: str, host: str) -> None:
        """Have the host that held the copy before forget it."""
        place = self._directory.find(host)
        if place is not None:
            with contextlib.suppress(*FAILURES), self._connected(place) as connection:
                _request(connection, {"op": "drop", "name": name})

    @contextlib.contextmanager
    def _connected(self, place: KeeperAddress) -> Iterator[Connection]:
        with socket.create_connection((place.address, place.port), timeout=CONNECT_TIMEOUT) as stream:
            for level, option, value in KEEPALIVE:
                stream.setsockopt(level, option, value)
            connection = Connection(stream, time.monotonic() + HANDSHAKE_SECONDS, STALL_TIMEOUT)
            client_handshake(connection, self._key)
            connection.deadline = math.inf
            yield connection

    # --- what comes back -------------------------------------------------------------------------------

    def bring(self, name: str, pid: int, both: bool) -> str:
        """Have here, for process `pid`, what a neighbor holds of this name, if that is newer than what there is; with
        `both` the snapshot before the newest, too. Gives the neighbor, or '' when all stays as it is."""
        self._told.pop(name, None)  # another host may have written since
        origin, holder = self._directory.locate_copy(name)
        own = self._newest(name)
        place = self._directory.find(holder) if holder else None
        if place is None or (origin == self._host and own >= 0):
            return ""
        try:
            with self._connected(place) as connection:
                self._fetch(connection, name, pid, both, own)
        except FAILURES as error:
            self._say(f"{holder} gives no copy of {name}: {error}")
            return ""
        self._directory.tell_copy(name, self._host, holder)
        return holder

    def _newest(self, name: str) -> int:
        """The step of the newest snapshot here; -1 when there is none."""
        with contextlib.suppress(KeeperRefused, ValueError, OSError):
            item, _ = self._shelf.get(name, 0, claim=False, wait=0.0)
            return max((snapshot.step for snapshot in SnapshotFile(item.descriptors[0]).snapshots()), default=-1)
        return -1

    def _fetch(self, connection: Connection, name: str, pid: int, both: bool, newer_than: int) -> None:
        answer = _request(connection, {"op": "give", "name": name, "both": both, "newer_than": newer_than})
        size = int(answer["bytes"])
        descriptor = self._shelf.make(size)
        try:
            send_ready(connection)
            for _ in range(int(answer["snapshots"])):
                receive_snapshot(connection, descriptor, size)
                send_ready(connection)
            self._shelf.put(name, dict(answer["meta"]), [descriptor], pid)
        except BaseException:
            os.close(descriptor)
            raise

    # --- what others ask -------------------------------------------------------------------------------

    def serve(self, stream: socket.socket) -> None:
        """One connection, from its first byte to its last."""
        connection = Connection(stream, time.monotonic() + HANDSHAKE_SECONDS, STALL_TIMEOUT)
        with self._lock:
            self.strangers += 1
        try:
            try:
                server_handshake(connection, self._key)
                asked = connection.receive_message()
            finally:
                with self._lock:
                    self.strangers -= 1
            connection.deadline = math.inf
            self._answer(connection, asked)
        except (*FAILURES, SnapshotOverwritten) as error:
            self._say(f"a keeper's connection ended: {error}")

    def _answer(self, connection: Connection, asked: dict[str, Any]) -> None:
        operations = {"hold": self._hold, "give": self._give, "drop": self._drop}
        try:
            name = str(asked["name"])
            if not NAME_PATTERN.fullmatch(PREFIX + name):
                raise KeeperRefused("this is no name")
            operations[str(asked["op"])](connection, PREFIX + name, asked)
        except KeeperRefused as error:
            connection.send_message({"ok": False, "why": str(error)})
        except (KeyError, TypeError, ValueError) as error:
            connection.send_message({"ok": False, "why": f"this is not understood: {error!r}"})

    def _hold(self, connection: Connection, name: str, asked: dict[str, Any]) -> None:
        """Take a snapshot into the memory of this name. A new one replaces it when it is whole."""
        size, meta, head = int(asked["bytes"]), dict(asked["meta"]), str(asked["head"])
        if len(repr(meta)) > META_BYTES:
            raise KeeperRefused(f"meta has more than {META_BYTES} bytes")
        with self._alone(name, connection):
            held = self._held(name)
            if held is not None and (held.bytes, held.meta["head"], held.meta["meta"]) == (size, head, meta):
                number = SnapshotFile(held.descriptors[0]).word
                connection.send_message({"ok": True, "memory": held.meta["memory"], "number": number})
                receive_snapshot(connection, held.descriptors[0], size)
                send_ready(connection)
                return
            about = {"head": head, "meta": meta, "memory": secrets.token_hex(8)}
            descriptor = self._shelf.make(size)
            try:
                connection.send_message({"ok": True, "memory": about["memory"], "number": 0})
                receive_snapshot(connection, descriptor, size)
                self._shelf.put(name, about, [descriptor], os.getpid())
            except BaseException:
                os.close(descriptor)
                raise
            send_ready(connection)

    def _give(self, connection: Connection, name: str, asked: dict[str, Any]) -> None:
        held = self._held(name)
        source = SnapshotFile(held.descriptors[0]) if held is not None else None
        found = source.snapshots()[: 2 if asked["both"] else 1] if source is not None else []
        if held is None or source is None or not found:
            raise KeeperRefused("there is no copy of it here")
        if found[0].step <= int(asked["newer_than"]):
            raise KeeperRefused(f"the copy is of step {found[0].step}, which is not newer")
        about = {"bytes": source.size, "meta": held.meta["meta"], "snapshots": len(found)}
        connection.send_message({"ok": True, **about})
        await_ready(connection)
        for number, snapshot in enumerate(reversed(found), 1):
            send_snapshot(connection, source, snapshot, number, {}, 1.0, self._shelf.stopped)

    def _drop(self, connection: Connection, name: str, asked: dict[str, Any]) -> None:
        self._shelf.drop(name, os.getpid())
        connection.send_message({"ok": True})

    def _held(self, name: str) -> Entry | None:
        with contextlib.suppress(KeeperRefused):
            return self._shelf.get(name, os.getpid(), claim=False, wait=0.0)[0]
        return None

    @contextlib.contextmanager
    def _alone(self, name: str, connection: Connection) -> Iterator[None]:
        """Only one writes a copy: the last who came, since the replica is where he is."""
        with self._lock:
            before, self._writers[name] = self._writers.get(name), connection
            writing = self._names.setdefault(name, threading.Lock())
        if before is not None:
            with contextlib.suppress(OSError):
                before.stream.shutdown(socket.SHUT_RDWR)
        with writing:
            try:
                yield
            finally:
                with self._lock:
                    if self._writers[name] is connection:
                        del self._writers[name]


def _request(connection: Connection, message: dict[str, Any]) -> dict[str, Any]:
    """The answer. Raises Refused in the other keeper's words."""
    connection.send_message(message)
    with allocation_timeout(connection):
        answer = connection.receive_message()
    if answer.get("ok") is not True:
        raise Refused(str(answer.get("why", "it gives no reason")))
    return answer
