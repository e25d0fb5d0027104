"""Sends one snapshot to a neighbor, over a connection that another thread may interrupt."""

from __future__ import annotations

import threading
from enum import Enum, auto

from slurm_ft.keeper import network
from slurm_ft.keeper.copy_ledger import CopyLedger, RemoteCopy
from slurm_ft.keeper.memory_format import SnapshotFile
from slurm_ft.keeper.protocol import TRAINING
from slurm_ft.keeper.sending import ChunkDigests, SnapshotOverwritten, end_transfer, send_snapshot
from slurm_ft.keeper.store import HeldDescriptors
from slurm_ft.wire.peer_stream import Connection


class Outcome(Enum):
    """How an exchange with a neighbor has ended, unless the network or the neighbor has failed."""

    SENT = auto()  # the neighbor has the snapshot
    RESERVED = auto()  # it has only allocated the memory
    OUTDATED = auto()  # the snapshot was overwritten or dropped, or its rank has moved to another node


class OutgoingCopy:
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

    def send(self, connection: Connection, host: str, ledger: CopyLedger) -> Outcome:
        """Offers the snapshot to the keeper on `host`, and sends it if that lacks it. Raises one of FAILURES."""
        self._connection = connection
        if self.is_cancelled:
            return Outcome.OUTDATED
        ledger.add_holder(self.name, host)
        details = {"bytes": self._source.size, "attempt": self._attempt, TRAINING: self._training}
        reply = network.request(connection, {"op": "hold", "name": self.name, "reserve": not self.stamp, **details})
        if reply.get("superseded"):  # this node was frozen or cut off, and its rank has moved meanwhile
            return Outcome.OUTDATED
        if not self.stamp:
            return Outcome.RESERVED
        if reply["stamp"] == self.stamp.hex():  # sending it again would invalidate it for a while
            end_transfer(connection)
            return Outcome.SENT

        memory = str(reply["memory"])
        digests = self._known_digests(ledger.take_last_sent(self.name), memory, reply["stamp"])
        try:
            send_snapshot(connection, self._source, self.stamp, digests)
        except SnapshotOverwritten:
            return Outcome.OUTDATED
        ledger.set_last_sent(self.name, RemoteCopy(self._source.inode, memory, self.stamp.hex(), digests))
        return Outcome.SENT

    def _known_digests(self, last: RemoteCopy | None, memory: str, stamp: str) -> ChunkDigests:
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
