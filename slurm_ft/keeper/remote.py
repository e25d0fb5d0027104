"""Reaches the keepers of a run over TCP, for their pieces of just-in-time checkpoints (piece_service.py)."""

from __future__ import annotations

import contextlib
import functools
import queue
import select
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.keeper import network
from slurm_ft.keeper.neighbors import KeeperRegistry
from slurm_ft.keeper.network import FAILURES, PURPOSE, STALL_TIMEOUT, Message
from slurm_ft.keeper.sending import CHUNK_BYTES
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import storage
from slurm_ft.util.debug_log import debug, suppress_logged
from slurm_ft.wire.peer_stream import HANDSHAKE_SECONDS, Connection, PeerGone, PeerRefused, derived_key

SURVEY_TIMEOUT = 30.0
"""Seconds to wait for the keeper on a node that is in use. It may have the only copy, and its node may be busy."""
LOST_NODE_GRACE = 0.2
"""Seconds to wait for the other keepers once a complete checkpoint has been found. Their nodes may be dead."""
PARALLEL_RELEASES = 64
MAX_PROBE_INTERVAL = 30.0
"""Probes also tell a keeper that its run is alive, so this is well below the default `orphan_timeout`."""


@dataclass
class Holdings:
    """What the keepers on `hosts` have. `manifests` and `holders` are by training, and then by name.

    `with_snapshots` are the replicas for whose snapshots they hold memory, even if none is complete. `has_oom_kill`
    says that one of them has replaced a keeper that was killed for lack of memory.
    """

    hosts: list[str] = field(default_factory=list)
    manifests: dict[str, dict[str, Manifest]] = field(default_factory=dict)
    holders: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    with_snapshots: set[int] = field(default_factory=set)
    has_oom_kill: bool = False

    def add(self, host: str, reply: Message) -> None:
        self.hosts.append(host)
        self.with_snapshots.update(reply.get("with_snapshots", ()))
        self.has_oom_kill |= bool(reply.get("follows_oom_kill"))
        for manifest in map(Manifest.from_json, reply["manifests"]):
            self.manifests.setdefault(manifest.training, {})[manifest.name] = manifest
        for training, pieces in reply["pieces"].items():
            for piece in pieces:
                self.holders.setdefault(training, {}).setdefault(piece, []).append(host)

    def is_complete(self, manifest: Manifest) -> bool:
        return self.holders.get(manifest.training, {}).keys() >= set(manifest.pieces())

    def folders(self, training: str) -> set[str]:
        return {piece.partition("/")[0] for piece in self.holders.get(training, ())}


class RemoteKeepers:
    """Unless a method says otherwise, it raises one of network.FAILURES. Any thread may call it.

    A keeper may be unresponsive for `stall` seconds. One that responds may wait for storage for `patience` seconds.
    """

    def __init__(self, paths: RunPaths, stall: float = STALL_TIMEOUT, patience: float = storage.TIMEOUT) -> None:
        self._paths = paths
        self._stall = stall
        self._patience = max(patience, stall)
        self.registry = KeeperRegistry(paths)

    @functools.cached_property
    def _key(self) -> bytes:
        try:
            return derived_key(self._paths.transport_secret, PURPOSE)
        except UsageError as error:
            raise PeerRefused(error.message) from None

    def _connect(self, host: str, patience: float = HANDSHAKE_SECONDS) -> contextlib.AbstractContextManager[Connection]:
        address = self.registry.find(host)
        if address is None:
            raise PeerRefused(f"{host} has no keeper")
        return network.connected(address, self._key, self._stall, patience)

    def _ask(self, host: str, message: Message, patience: float = HANDSHAKE_SECONDS) -> Message:
        with self._connect(host, patience) as connection:
            connection.stall = patience
            connection.send_message(message)
            return network.reply(connection)

    def survey(self, in_use: Collection[str], training: str = "", only: Collection[str] | None = None) -> Holdings:
        """Asks all keepers, or `only` some, what they have. Raises OSError only if the run folder is unavailable.

        It waits for the nodes `in_use`. Any other may be lost, and is waited for only while nothing complete of
        `training`, or without it of any training, has been found.
        """
        replies: queue.SimpleQueue[tuple[str, Message | None]] = queue.SimpleQueue()

        def ask(host: str) -> None:
            reply = None
            with suppress_logged(f"the states in the keeper on {host} are left out", *FAILURES):
                reply = self._list_patiently(host) if host in in_use else self._ask(host, {"op": "list"})
            replies.put((host, reply))

        waiting = set(self.registry.hosts() if only is None else only)
        for host in sorted(waiting):
            threading.Thread(target=ask, args=(host,), name="slurm-ft survey", daemon=True).start()
        holdings = Holdings()
        grace_ends = time.monotonic() + LOST_NODE_GRACE
        while waiting:
            may_leave = waiting.isdisjoint(in_use) and _has_complete(holdings, training)
            try:
                host, reply = replies.get(timeout=max(0.0, grace_ends - time.monotonic()) if may_leave else None)
            except queue.Empty:
                debug(f"the states in the keepers on {sorted(waiting)} are left out: no answer in time")
                break
            waiting.remove(host)
            if reply is not None:
                holdings.add(host, reply)
        return holdings

    def _list_patiently(self, host: str) -> Message:
        """After a slow failure it asks once more, because this process may have been the one that was paused."""
        began = time.monotonic()
        try:
            return self._ask(host, {"op": "list"}, SURVEY_TIMEOUT)
        except FAILURES:
            if time.monotonic() - began < HANDSHAKE_SECONDS:
                raise
        return self._ask(host, {"op": "list"})

    def has(self, host: str, training: str, pieces: Sequence[str], patience: float) -> bool:
        """Returns False if the keeper lacks a piece, or does not answer in time."""
        try:
            return bool(self._ask(host, {"op": "has", "training": training, "pieces": pieces}, patience)["has"])
        except FAILURES:
            return False

    def read(self, host: str, training: str, piece: str) -> bytearray:
        with self._connect(host, SURVEY_TIMEOUT) as connection:
            (size,) = network.request(connection, {"op": "read", "training": training, "pieces": [piece]})["sizes"]
            data = bytearray(size)
            connection.receive_into([memoryview(data)])
            return data

    @contextlib.contextmanager
    def reading(
        self, host: str, training: str, pieces: Sequence[str]
    ) -> Iterator[tuple[list[int], list[Iterator[bytes]]]]:
        """Yields the size and the chunks of each piece. They must be read in this order."""

        def chunks(size: int) -> Iterator[bytes]:
            for offset in range(0, size, CHUNK_BYTES):
                yield connection.receive(min(CHUNK_BYTES, size - offset))

        with self._connect(host) as connection:
            sizes = network.request(connection, {"op": "read", "training": training, "pieces": pieces})["sizes"]
            yield sizes, [chunks(size) for size in sizes]

    def fetch(self, host: str, manifest: Manifest, pieces: Sequence[str], source: str) -> None:
        """Has the keeper on `host` copy pieces from that on `source`."""
        message = {"op": "fetch", "manifest": manifest._asdict(), "pieces": pieces, "source": source}
        self._follow(host, message, lambda: None)

    def store(
        self,
        host: str,
        manifest: Manifest,
        pieces: Sequence[str],
        place: Path,
        detach: bool,
        on_progress: Callable[[], None],
    ) -> None:
        """Has a keeper write pieces to storage. An error of `on_progress` ends the write."""
        message = {"op": "store", "manifest": manifest._asdict(), "pieces": pieces, "place": str(place)}
        self._follow(host, message | {"detach": detach}, on_progress)

    def _follow(self, host: str, message: Message, on_progress: Callable[[], None]) -> None:
        with self._connect(host) as connection:
            connection.send_message(message)
            while not self._await_reply(host, connection).get("done"):
                on_progress()

    def _await_reply(self, host: str, connection: Connection) -> Message:
        """A keeper's thread is silent while it waits for a write or a flush. A second connection tells if it lives."""
        replies = select.poll()
        replies.register(connection.stream, select.POLLIN)
        began = time.monotonic()
        interval = min(self._stall / 2, MAX_PROBE_INTERVAL)
        while not replies.poll(1000 * interval):
            is_alive = self.has(host, "", [], max(self._stall - interval, HANDSHAKE_SECONDS))
            if replies.poll(0):  # this process may have been the one that was paused
                break
            if not is_alive:
                raise PeerGone(f"the keeper on {host} does not respond")
            if time.monotonic() - began > self._patience:
                raise TimeoutError(f"storage has not responded to the keeper on {host} for {self._patience:g} s")
        return network.reply(connection)

    def forget(self, holdings: Holdings, training: str, folders: Collection[str]) -> None:
        """Has the keepers release their pieces in these folders. Never raises."""
        holders = holdings.holders.get(training, {})
        hosts = {host for piece, hosts in holders.items() if piece.partition("/")[0] in folders for host in hosts}
        for host in sorted(hosts):
            with contextlib.suppress(*FAILURES):
                self._ask(host, {"op": "forget", "training": training, "folders": sorted(folders)})

    def release(self, holdings: Holdings, replica: int, training: str | None = None) -> int:
        """Has the keepers release a replica's pieces and snapshots, or only the snapshots of a finished `training`.

        Returns their bytes in all. Never raises.
        """
        request = {"op": "release", "replica": replica, "training": training}

        def ask(host: str) -> int:
            try:
                return int(self._ask(host, request, SURVEY_TIMEOUT)["bytes"])
            except FAILURES:
                return 0

        with ThreadPoolExecutor(PARALLEL_RELEASES) as pool:  # freeing gigabytes takes seconds
            return sum(pool.map(ask, holdings.hosts))


def _has_complete(holdings: Holdings, training: str) -> bool:
    trainings = [training] if training else list(holdings.manifests)
    manifests = (manifest for each in trainings for manifest in holdings.manifests.get(each, {}).values())
    return any(map(holdings.is_complete, manifests))
