"""Finds, measures and shuts down this process's TCP connections, including those that C++ code has opened."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Callable, Collection, Iterable
from typing import TypeVar

from slurm_ft.util import procfs

T = TypeVar("T")

TCP_BYTES = struct.Struct("=120xQQ")
"""tcpi_bytes_acked and tcpi_bytes_received in Linux's struct tcp_info."""


def open_connections() -> dict[str, int]:
    """Returns the file descriptors of this process's sockets, by inode ("socket:[N]")."""
    return {target: number for number, target in procfs.descriptors().items() if target.startswith("socket:")}


def shut_down(inodes: Iterable[str], server_ports: Collection[int] = ()) -> int:
    """Shuts down the TCP connections with these inodes, and returns their number.

    Listening sockets are skipped: they block no rank, and shutting down gloo's would abort the process. So are the
    connections that this process has accepted on `server_ports`, on which other ranks depend.
    """
    return sum(map_tcp(lambda connection: _shut_down_tcp(connection, server_ports), inodes).values())


def bytes_moved(inodes: Iterable[str]) -> int:
    """Returns the bytes that the TCP connections with these inodes have sent and received."""
    return sum(map_tcp(_tcp_bytes, inodes).values())


def map_tcp(function: Callable[[socket.socket], T], inodes: Iterable[str] | None = None) -> dict[str, T]:
    """Calls `function` with a copy of each TCP socket, or of those with these inodes.

    Returns the results by inode. Omits sockets that have been closed, or for which `function` raises OSError.
    """
    sockets = open_connections()
    wanted = set(sockets if inodes is None else inodes)
    results = {}
    for inode, descriptor in sockets.items():
        if inode not in wanted:
            continue
        with contextlib.suppress(OSError), _duplicate(descriptor) as copy:
            is_reused = os.readlink(f"/proc/self/fd/{copy.fileno()}") != inode
            is_stream = copy.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
            if not is_reused and is_stream and copy.family in (socket.AF_INET, socket.AF_INET6):
                results[inode] = function(copy)
    return results


def _duplicate(descriptor: int) -> socket.socket:
    copy = os.dup(descriptor)
    try:
        # Without SOCK_NONBLOCK, Python would apply the program's default timeout, and so change the original's mode.
        return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=copy)
    except OSError:  # the number now belongs to another kind of file
        os.close(copy)
        raise


def _tcp_bytes(connection: socket.socket) -> int:
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES.size)
    return int(sum(TCP_BYTES.unpack(info.ljust(TCP_BYTES.size, b"\0"))))


def _shut_down_tcp(connection: socket.socket, server_ports: Collection[int]) -> bool:
    is_listening = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    if is_listening or connection.getsockname()[1] in server_ports:
        return False
    connection.shutdown(socket.SHUT_RDWR)
    return True
