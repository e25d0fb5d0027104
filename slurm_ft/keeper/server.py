"""The keeper process: `python -m slurm_ft.keeper.server --run-dir DIR --host NAME`.

It stores file descriptors by name (store.py) and serves processes of the same user on a Unix socket, with one thread
per connection. With `--copies 2` it also replicates snapshots to another node (copies.py). It holds the pieces of
just-in-time checkpoints (pieces.py), and serves them over TCP. A lock allows one keeper per run and node; a second one
exits with code 0.

In a Slurm job the keeper ignores SIGTERM, which all job steps get before the run has saved. It exits on SIGHUP, or
after SIGTERM once the run has ended: Slurm passes no signal on to the job steps of a cancelled job. It also exits if
no client is connected, and the controller has not updated state.json, sent a request or followed a write for
`--orphan-timeout` seconds. Its memory is then freed, unless another process still has it mapped.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import math
import os
import resource
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.keeper.address import make_private_directory, socket_path
from slurm_ft.keeper.copies import Replicator
from slurm_ft.keeper.endpoint import KeeperEndpoint
from slurm_ft.keeper.neighbors import KeeperRegistry, switch_of
from slurm_ft.keeper.network import PURPOSE
from slurm_ft.keeper.piece_service import PieceService
from slurm_ft.keeper.pieces import Piece, PieceStore
from slurm_ft.keeper.protocol import (
    MAX_CLAIM_WAIT,
    META_BYTES,
    NAME_PATTERN,
    PIECE_OPERATIONS,
    VERSION,
    EntryNotFound,
    KeeperRefused,
    Packet,
    Room,
    close_all,
    receive,
    send,
)
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.keeper.respawn import respawn_when_killed
from slurm_ft.keeper.store import MemoryStore, size_of
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import job_signals
from slurm_ft.util.capacity import available_memory
from slurm_ft.util.files import read_json
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.wire.peer_stream import address_towards, derived_key
from slurm_ft.wire.state_network import select_network

MAX_CONNECTIONS = 512
TICK = 1.0
MAX_POLL_INTERVAL = 30.0
"""The longest interval in seconds between checks of state.json. Checks are rare to spare the shared file system."""
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


# --- The requests of the node's ranks (protocol.py) -------------------------------------------------------------------


class _Reply(NamedTuple):
    """The reply to a request. `owner` keeps the attached `descriptors` open until they are sent."""

    packet: Packet
    descriptors: list[int] | tuple[int, ...] = ()
    owner: object = None


def handle_request(
    store: MemoryStore, packet: Packet, descriptors: list[int], pid: int, replicator: Replicator | None = None
) -> _Reply:
    """Executes a request of the process `pid`, and returns the reply.

    Descriptors that the store takes over are removed from `descriptors`; the caller must close the rest. Raises
    KeeperRefused.
    """
    if packet.get("v") != VERSION:
        raise KeeperRefused(f"unsupported protocol version {packet.get('v')!r}; this keeper uses {VERSION}")
    operation = packet.get("op")
    if operation == "allocate":
        descriptor = store.allocate(_read_number(packet, "bytes", 1, 1 << 50), packet.get("snapshot") is True)
        return _Reply({"ok": True}, [descriptor], _OwnedDescriptor(descriptor))
    if operation == "list":
        return _Reply({"ok": True, "held": store.names()})
    if operation == "room":
        room = _measure_room(store, str(packet.get("training")), replicator)
        return _Reply({"ok": True, "room": list(room)})

    name = packet.get("name")
    if not isinstance(name, str) or not NAME_PATTERN.fullmatch(name):
        raise KeeperRefused("a name must consist of 1 to 100 letters, digits or _ . = + -")
    if operation == "put":
        _put(store, name, packet.get("meta", {}), descriptors, pid)
        return _Reply({"ok": True})

    wait = float(_read_number(packet, "wait", 0, MAX_CLAIM_WAIT))
    if operation == "get":
        claim = packet.get("claim") is True
        if claim:
            store.drop_other_replicas(name)
            if replicator is not None:  # the replica has restarted, perhaps because a neighbor was lost
                replicator.forget_neighbors()
        entry, owner = store.get(name, pid, claim, wait)
        return _Reply({"ok": True, "meta": entry.meta, "owner": owner, "bytes": entry.bytes}, entry.descriptors, entry)
    if operation == "copy":
        if replicator is None:
            raise KeeperRefused("the run keeps no copies")
        error = replicator.copy(name, wait, reserve=packet.get("reserve") is True)
        return _Reply({"ok": True, "error": error})
    if operation == "drop":
        store.drop(name, pid)
        if replicator is not None:
            replicator.drop_copy(name)
        return _Reply({"ok": True})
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


def _handle_piece_request(pieces: PieceStore | None, packet: Packet, descriptors: list[int]) -> Packet:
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


# --- The process ------------------------------------------------------------------------------------------------------


class _StopRequested(Exception):
    """The keeper received one of STOP_SIGNALS."""


def _raise_stop(*_: object) -> None:
    """Stops the keeper, only once: Slurm signals both the keeper and its parent, which passes the signal on."""
    for number in STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
    raise _StopRequested


class KeeperServer:
    """Serves the keeper's socket until it is stopped or orphaned. Raises OSError if it cannot bind."""

    replicator: Replicator | None = None
    """Copies snapshots to a neighbor."""
    pieces: PieceStore | None = None
    """Set once other nodes can reach this keeper. Otherwise nobody would find the pieces."""

    def __init__(self, path: Path, store: MemoryStore, state: Path, orphan_timeout: float) -> None:
        self._path = path
        self._store = store
        self._state = state
        self._orphan_timeout = orphan_timeout
        self._last_activity = time.monotonic()
        self._connections = 0  # changed only under the lock
        self._lock = threading.Lock()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
        with contextlib.suppress(FileNotFoundError):
            path.unlink()  # stale socket: this process holds the lock, so no other keeper is running
        old_umask = os.umask(0o177)
        try:
            self._socket.bind(str(path))
        finally:
            os.umask(old_umask)
        self._socket.listen(64)
        self._socket.settimeout(TICK)

    def run(self) -> str:
        """Serves requests and returns the reason for stopping. STOP_SIGNALS are unblocked only during this call."""
        try:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
            return self._run()
        except _StopRequested:
            return "it received a stop signal"
        finally:
            signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
            self._store.stopped.set()

    def note_activity(self) -> None:
        """Restarts the orphan timeout.

        state.json alone would not do: on a full disk it does not change, just when this keeper may have the only copy
        of a state.
        """
        self._last_activity = time.monotonic()

    def _run(self) -> str:
        last_mtime = self._state_mtime()
        self.note_activity()
        next_check = self._last_activity
        interval = min(max(self._orphan_timeout / 10, TICK), MAX_POLL_INTERVAL)
        while True:
            with contextlib.suppress(TimeoutError):
                self._accept(self._socket.accept()[0])
            now = time.monotonic()
            if self._connections:
                self.note_activity()
                continue
            if now < next_check:
                continue
            next_check = now + interval
            mtime = self._state_mtime()
            if mtime != last_mtime:
                last_mtime = mtime
                self.note_activity()
            if now - self._last_activity > self._orphan_timeout:
                return f"the run has had no controller for {self._orphan_timeout:g} s"

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()
        self._socket.close()

    def _state_mtime(self) -> int:
        try:
            return os.stat(self._state).st_mtime_ns
        except OSError:
            return 0

    def _accept(self, connection: socket.socket) -> None:
        pid, uid, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        with self._lock:
            if uid != os.getuid() or self._connections >= MAX_CONNECTIONS:
                connection.close()
                return
            self._connections += 1
        threading.Thread(target=self._serve, args=(connection, pid), daemon=True).start()

    def _serve(self, connection: socket.socket, pid: int) -> None:
        try:
            with connection, contextlib.suppress(OSError):
                while self._serve_request(connection, pid):
                    pass
        finally:
            with self._lock:
                self._connections -= 1

    def _serve_request(self, connection: socket.socket, pid: int) -> bool:
        """Handles one request. Returns False when the client has disconnected."""
        try:
            received = receive(connection)
        except ValueError as error:
            send(connection, {"ok": False, "why": f"malformed request: {error}"})
            return True
        if received is None:
            return False
        packet, descriptors = received
        try:
            if packet.get("op") in PIECE_OPERATIONS:
                send(connection, _handle_piece_request(self.pieces, packet, descriptors))
                return True
            # Another thread may replace the entry meanwhile. The reply stops that from closing the descriptors.
            reply = handle_request(self._store, packet, descriptors, pid, self.replicator)
            send(connection, reply.packet, reply.descriptors)
        except KeeperRefused as error:
            send(connection, {"ok": False, "why": str(error), "absent": isinstance(error, EntryNotFound)})
        finally:
            close_all(descriptors)
        return True


def acquire_lock(directory: Path) -> int | None:
    """Locks the keeper's directory and returns the lock's descriptor, or None if another keeper holds it."""
    descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def join_network(server: KeeperServer, paths: RunPaths, store: MemoryStore, host: str, copies: int) -> None:
    """Starts serving other nodes. On failure, logs the error; the node's own ranks can still keep snapshots."""
    try:
        spec = RunSpec.from_json(read_json(paths.spec))
        address = address_towards(paths.endpoint.read_text())
        if spec.cluster != "local":
            environ = {**os.environ, **spec.replica.environment}
            address = select_network(paths, environ, host, "keeper", address, spec.hosts).address or address
        key = derived_key(paths.transport_secret, PURPOSE)
        registry = KeeperRegistry(paths)
        switch = switch_of(os.environ)
        endpoint = KeeperEndpoint(store, registry, host, address, switch, key, spec.policy.transfer_timeout)
    except (OSError, UsageError) as error:
        print(f"slurm-ft keeper on {host}: cannot serve other nodes: {error}", file=sys.stderr)
        return
    pieces = PieceStore(store)
    endpoint.listener.operations |= PieceService(pieces, RemoteKeepers(paths), server.note_activity).operations
    endpoint.listener.on_request = server.note_activity

    def accept_pieces() -> None:
        server.pieces = pieces

    endpoint.listen(on_registered=accept_pieces)
    if copies > 1:
        server.replicator = Replicator(store, registry, endpoint)


def sigterm_handler(paths: RunPaths) -> Callable[..., None]:
    """Returns a handler that lets the keeper serve until the run has ended."""
    first_call = threading.Lock()  # a second signal may interrupt the handler itself

    def handle(*_: object) -> None:
        if first_call.acquire(blocking=False):
            threading.Thread(target=_stop_after_run, args=(paths,), daemon=True).start()

    return handle


def _stop_after_run(paths: RunPaths) -> None:
    lease.wait_for_end(paths.lease, orphan_timeout=math.inf, interval=TICK)
    os.kill(os.getpid(), signal.SIGHUP)


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--host", help="This node's name. Default: SLURMD_NODENAME.")
    parser.add_argument("--orphan-timeout", type=float, default=120.0, metavar="SECONDS")
    parser.add_argument(
        "--limit", type=int, default=0, metavar="BYTES", help="Memory limit. Default: the node's physical memory."
    )
    parser.add_argument(
        "--copies", type=int, default=1, metavar="N", help="Use 2 to also copy snapshots to another node."
    )
    return parser.parse_args()


def _handle_stop_signals(paths: RunPaths) -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, _raise_stop)
    if "SLURM_JOB_ID" in os.environ:
        signal.signal(signal.SIGTERM, sigterm_handler(paths))


def main() -> int:
    options = _parse_options()
    # Defer signals during startup, so that the directory is still cleaned up.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    ignore_stdio_errors()
    host = options.host or os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    for warning in job_signals.nonfatal_signals(os.environ):
        signal.signal(warning, signal.SIG_IGN)  # Slurm may send the time limit warning to all job steps
    if options.host is None:  # srun has started it
        respawn_when_killed(host, STOP_SIGNALS)
    path = socket_path(options.run_dir, host)
    try:
        make_private_directory(path.parent)
        lock = acquire_lock(path.parent)
        if lock is None:
            print(f"slurm-ft keeper on {host}: another keeper is already running", file=sys.stderr)
            return 0
        store = MemoryStore(options.limit or os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))
        paths = RunPaths(options.run_dir)
        _handle_stop_signals(paths)
        maximum = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (maximum, maximum))
        server = KeeperServer(path, store, paths.state, options.orphan_timeout)
    except OSError as error:
        print(f"slurm-ft keeper on {host}: cannot listen on {path}: {error.strerror or error}", file=sys.stderr)
        return 1
    join_network(server, paths, store, host, options.copies)
    reason = server.run()
    server.close()
    print(f"slurm-ft keeper on {host}: exiting because {reason}", file=sys.stderr, flush=True)
    with contextlib.suppress(OSError):
        (path.parent / "lock").unlink()
        path.parent.rmdir()
    os._exit(0)  # do not wait for threads that are serving or allocating


if __name__ == "__main__":
    sys.exit(main())
