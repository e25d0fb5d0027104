"""The keeper's process: `python -m slurm_ft.keeper.server --run-dir DIR --host NAME`.

It holds descriptors under names (shelf.py), and answers on a socket (`slurm_ft.keeper`), one thread a connection. Only
processes of its own user are served. With `--copies` it sends its snapshots to another host's keeper too (copies.py).
One keeper serves a run on a host: a second one that is started finds the first one's lock and leaves with code 0.

It ends when it is told to (SIGTERM), or by itself when nobody is connected and the run's controller has written no
state.json for `--orphan-timeout` seconds: then whoever would have told it is gone. Memory that it held lives on only as
long as somebody else has it mapped.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import os
import resource
import signal
import socket
import struct
import sys
import threading
import time
from pathlib import Path
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.keeper.address import make_private_directory, socket_path
from slurm_ft.keeper.copies import PURPOSE, Replicator
from slurm_ft.keeper.neighbors import KeeperRegistry, switch_of
from slurm_ft.keeper.protocol import (
    MAX_CLAIM_WAIT,
    META_BYTES,
    NAME_PATTERN,
    VERSION,
    EntryNotFound,
    KeeperRefused,
    Packet,
    close_all,
    receive,
    send,
)
from slurm_ft.keeper.store import MemoryStore
from slurm_ft.paths import RunPaths
from slurm_ft.peer_stream import address_towards, derived_key
from slurm_ft.slurm import job_signals
from slurm_ft.stdio import ignore_stdio_errors

MAX_CONNECTIONS = 512
TICK = 1.0
MAX_POLL_INTERVAL = 30.0
"""Seconds between two looks at state.json: it lies on a file system that all hosts share."""
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class _StopRequested(Exception):
    """A signal that asks us to end has come."""


def _raise_stop(*_: object) -> None:
    raise _StopRequested


def handle_request(
    shelf: MemoryStore, packet: Packet, descriptors: list[int], pid: int, copies: Replicator | None = None
) -> tuple[Packet, list[int], Any]:
    """(answer, descriptors for it, what must live until they are sent). Raises KeeperRefused.

    Descriptors of the packet that are held are taken out of the list; the rest is the caller's to close.
    """
    if packet.get("v") != VERSION:
        raise KeeperRefused(f"version {packet.get('v')!r}; this keeper speaks {VERSION}")
    operation = packet.get("op")
    if operation == "make":
        made = shelf.make(_read_number(packet, "bytes", 1, 1 << 50))
        return {"ok": True}, [made], _OwnedDescriptor(made)
    if operation == "list":
        return {"ok": True, "held": shelf.names()}, [], None
    name = packet.get("name")
    if not isinstance(name, str) or not NAME_PATTERN.fullmatch(name):
        raise KeeperRefused("a name has 1 to 100 letters, digits and _ . = + -")
    if operation == "put":
        meta = packet.get("meta", {})
        if not isinstance(meta, dict) or len(repr(meta)) > META_BYTES:
            raise KeeperRefused(f"meta is no object of at most {META_BYTES} bytes")
        if not descriptors:
            raise KeeperRefused("there is no descriptor to hold")
        shelf.put(name, meta, descriptors, pid)
        descriptors.clear()
        return {"ok": True}, [], None
    if operation == "get":
        wait = float(_read_number(packet, "wait", 0, MAX_CLAIM_WAIT))
        claim = packet.get("claim") is True
        neighbor = copies.bring(name, pid, packet.get("both") is True) if copies is not None and claim else ""
        item, owner = shelf.get(name, pid, claim, wait)
        about = {"meta": item.meta, "owner": owner, "bytes": item.bytes, "neighbour": neighbor}
        return {"ok": True, **about}, item.descriptors, item
    if operation == "drop":
        shelf.drop(name, pid)
        return {"ok": True}, [], None
    raise KeeperRefused(f"the operation {str(operation)[:40]!r} is unknown")


class _OwnedDescriptor:
    """Closes a descriptor with itself."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def __del__(self) -> None:
        os.close(self._descriptor)


def _read_number(packet: Packet, name: str, least: float, most: float) -> Any:
    value = packet.get(name, 0)
    if isinstance(value, bool) or not isinstance(value, int | float) or not least <= value <= most:
        raise KeeperRefused(f"{name} is no number between {least:g} and {most:g}")
    return value if name == "wait" else int(value)


class KeeperServer:
    """Listens, and ends when nobody needs it any more. Raises OSError when the socket cannot be had."""

    copies: Replicator | None = None
    """Asked first when a rank claims what is kept of it."""

    def __init__(self, path: Path, shelf: MemoryStore, state: Path, orphan_timeout: float) -> None:
        self._path, self._shelf, self._state, self._orphan_timeout = path, shelf, state, orphan_timeout
        self._connections = 0
        self._lock = threading.Lock()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
        with contextlib.suppress(FileNotFoundError):
            path.unlink()  # of a keeper that was killed: we hold the lock, so none lives
        before = os.umask(0o177)
        try:
            self._socket.bind(str(path))
        finally:
            os.umask(before)
        self._socket.listen(64)
        self._socket.settimeout(TICK)

    def run(self) -> str:
        """Serve; gives the reason why it ended. Meanwhile, and only then, ENDING signals are taken."""
        try:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
            return self._run()
        except _StopRequested:
            return "it was told to"
        finally:
            signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
            self._shelf.stopped.set()

    def _run(self) -> str:
        seen, changed = self._written(), time.monotonic()
        look, every = changed, min(max(self._orphan_timeout / 10, TICK), MAX_POLL_INTERVAL)
        while True:
            with contextlib.suppress(TimeoutError):
                self._take(self._socket.accept()[0])
            now = time.monotonic()
            if self._connections:
                changed = now
                continue
            if now < look:
                continue
            look, written = now + every, self._written()
            if written != seen:
                seen, changed = written, now
            if now - changed > self._orphan_timeout:
                return f"the run has had no controller for {self._orphan_timeout:g} s"

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()
        self._socket.close()

    def _written(self) -> int:
        try:
            return os.stat(self._state).st_mtime_ns
        except OSError:
            return 0

    def _take(self, connection: socket.socket) -> None:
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
                while self._one(connection, pid):
                    pass
        finally:
            with self._lock:
                self._connections -= 1

    def _one(self, connection: socket.socket, pid: int) -> bool:
        """Take and answer one request; False at the end of the connection."""
        try:
            received = receive(connection)
        except ValueError as error:
            send(connection, {"ok": False, "why": f"this is no request: {error}"})
            return True
        if received is None:
            return False
        packet, descriptors = received
        try:
            reply, given, _alive = handle_request(self._shelf, packet, descriptors, pid, self.copies)
            send(connection, reply, given)
        except KeeperRefused as error:
            send(connection, {"ok": False, "why": str(error), "absent": isinstance(error, EntryNotFound)})
        finally:
            close_all(descriptors)
        return True


def acquire_lock(folder: Path) -> int | None:
    """The lock of this host's keeper of the run, or None when another one has it."""
    descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def start_replicator(paths: RunPaths, shelf: MemoryStore, host: str) -> Replicator | None:
    """None, with a word, when there can be none: what ranks keep here is kept all the same."""
    try:
        address = address_towards(paths.endpoint.read_text())
        key = derived_key(paths.transport_secret, PURPOSE)
        copies = Replicator(shelf, KeeperRegistry(paths), host, address, switch_of(os.environ), key)
    except (OSError, UsageError) as error:
        print(f"slurm-ft keeper: there are no copies of what {host} keeps: {error}", file=sys.stderr)
        return None
    copies.start()
    return copies


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--host", help="the name of this host; Slurm's by default")
    parser.add_argument("--orphan-timeout", type=float, default=120.0, metavar="SECONDS")
    parser.add_argument("--limit", type=int, default=0, metavar="BYTES", help="hold at most; the host's memory if 0")
    parser.add_argument("--copies", type=int, default=1, metavar="N", help="2: send snapshots to another host, too")
    options = parser.parse_args()
    signal.pthread_sigmask(
        signal.SIG_BLOCK, STOP_SIGNALS
    )  # told to end while it starts, it still takes its folder away
    ignore_stdio_errors()
    host = options.host or os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    path = socket_path(options.run_dir, host)
    try:
        make_private_directory(path.parent)
        lock = acquire_lock(path.parent)
        if lock is None:
            print("slurm-ft keeper: there is one already", file=sys.stderr)
            return 0
        shelf = MemoryStore(options.limit or os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))
        for number in STOP_SIGNALS:
            signal.signal(number, _raise_stop)
        for each in {int(signal.SIGUSR1), int(signal.SIGUSR2), job_signals.step_warning_signal(os.environ)} - {0}:
            signal.signal(each, signal.SIG_IGN)  # Slurm's word to all steps that the time limit is near
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        paths = RunPaths(options.run_dir)
        server = KeeperServer(path, shelf, paths.state, options.orphan_timeout)
    except OSError as error:
        print(f"slurm-ft keeper: cannot listen on {path}: {error.strerror or error}", file=sys.stderr)
        return 1
    if options.copies > 1:
        server.copies = start_replicator(paths, shelf, host)
    why = server.run()
    server.close()
    print(f"slurm-ft keeper: leaves, since {why}", file=sys.stderr, flush=True)
    with contextlib.suppress(OSError):
        (path.parent / "lock").unlink()
        path.parent.rmdir()
    os._exit(0)  # threads that wait for requests, or fill memory, are not waited for


if __name__ == "__main__":
    sys.exit(main())
