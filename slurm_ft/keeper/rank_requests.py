"""Executes the requests that the ranks of a node send to its keeper (protocol.py)."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.keeper.copies import Replicator
from slurm_ft.keeper.pieces import Piece, PieceStore
from slurm_ft.keeper.protocol import MAX_CLAIM_WAIT, META_BYTES, NAME_PATTERN, VERSION, KeeperRefused, Packet, Room
from slurm_ft.keeper.store import MemoryStore, size_of
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.util.capacity import available_memory


class Reply(NamedTuple):
    """The reply to a request. `owner` keeps the attached `descriptors` open until they are sent."""

    packet: Packet
    descriptors: list[int] | tuple[int, ...] = ()
    owner: object = None


def handle_request(
    store: MemoryStore, packet: Packet, descriptors: list[int], pid: int, replicator: Replicator | None = None
) -> Reply:
    """Executes a request of the process `pid`, and returns the reply.

    Descriptors that the store takes over are removed from `descriptors`; the caller must close the rest. Raises
    KeeperRefused.
    """
    if packet.get("v") != VERSION:
        raise KeeperRefused(f"unsupported protocol version {packet.get('v')!r}; this keeper uses {VERSION}")
    operation = packet.get("op")
    if operation == "allocate":
        descriptor = store.allocate(_read_number(packet, "bytes", 1, 1 << 50), packet.get("snapshot") is True)
        return Reply({"ok": True}, [descriptor], _OwnedDescriptor(descriptor))
    if operation == "list":
        return Reply({"ok": True, "held": store.names()})
    if operation == "room":
        room = _measure_room(store, str(packet.get("training")), replicator)
        return Reply({"ok": True, "room": list(room)})

    name = packet.get("name")
    if not isinstance(name, str) or not NAME_PATTERN.fullmatch(name):
        raise KeeperRefused("a name must consist of 1 to 100 letters, digits or _ . = + -")
    if operation == "put":
        _put(store, name, packet.get("meta", {}), descriptors, pid)
        return Reply({"ok": True})

    wait = float(_read_number(packet, "wait", 0, MAX_CLAIM_WAIT))
    if operation == "get":
        claim = packet.get("claim") is True
        if claim:
            store.drop_other_replicas(name)
            if replicator is not None:  # the replica has restarted, perhaps because a neighbor was lost
                replicator.forget_neighbors()
        entry, owner = store.get(name, pid, claim, wait)
        return Reply({"ok": True, "meta": entry.meta, "owner": owner, "bytes": entry.bytes}, entry.descriptors, entry)
    if operation == "copy":
        if replicator is None:
            raise KeeperRefused("the run keeps no copies")
        error = replicator.copy(name, wait, reserve=packet.get("reserve") is True)
        return Reply({"ok": True, "error": error})
    if operation == "drop":
        store.drop(name, pid)
        if replicator is not None:
            replicator.drop_copy(name)
        return Reply({"ok": True})
    raise KeeperRefused(f"the operation {str(operation)[:40]!r} is unknown")


def _measure_room(store: MemoryStore, training: str, replicator: Replicator | None) -> Room:
    held = store.snapshot_bytes()
    copies = 1 if replicator is None else 2
    return Room(_boot_id(), available_memory(), held.total(), held[training], copies)


def _put(store: MemoryStore, name: str, meta: object, descriptors: list[int], pid: int) -> None:
    if not isinstance(meta, dict) or len(repr(meta)) > META_BYTES:
        raise KeeperRefused(f"meta must be an object of at most {META_BYTES} bytes")
    if not descriptors:
        raise KeeperRefused("the request has no descriptor to store")
    store.put(name, meta, descriptors, pid)
    descriptors.clear()


def handle_piece_request(pieces: PieceStore | None, packet: Packet, descriptors: list[int]) -> Packet:
    """Like `handle_request`, for the PIECE_OPERATIONS."""
    if pieces is None:
        raise KeeperRefused("no other node can reach this keeper")
    try:
        manifest = Manifest.from_json(packet["manifest"])
        name = str(packet["name"])
    except (KeyError, TypeError) as error:
        raise KeeperRefused(f"malformed request: {error!r}") from None
    if packet["op"] == "admit":
        return {"ok": True, "yes": pieces.admit(manifest, name, _read_number(packet, "bytes", 0, 1 << 50))}
    if packet["op"] == "has_piece":
        return {"ok": True, "yes": pieces.has(manifest.training, name)}
    if len(descriptors) != 1 or not size_of(descriptors[0]):
        raise KeeperRefused("a piece needs one descriptor of memory")
    pieces.put(manifest, name, Piece(descriptors.pop()))
    return {"ok": True}


def _boot_id() -> str:
    """Returns an ID of this machine. It is equal for pods, or nodes of a test cluster, that share its memory."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return socket.gethostname()


class _OwnedDescriptor:
    """Closes a file descriptor when this object is garbage collected."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def __del__(self) -> None:
        os.close(self._descriptor)


def _read_number(packet: Packet, name: str, minimum: float, maximum: float) -> Any:
    value = packet.get(name, 0)
    if isinstance(value, bool) or not isinstance(value, int | float) or not minimum <= value <= maximum:
        raise KeeperRefused(f"{name} must be a number between {minimum:g} and {maximum:g}")
    return value if name == "wait" else int(value)
