"""Finds, measures and shuts down this process's TCP connections, including those that C++ code has opened."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterable

from slurm_ft.util import procfs

TCP_BYTES = struct.Struct("=120xQQ")
"""tcpi_bytes_acked and tcpi_bytes_received in Linux's struct tcp_info."""


def open_connections() -> dict[str, int]:
    """Returns the file descriptors of this process's sockets, by inode ("socket:[N]")."""
    return {target: number for number, target in procfs.descriptors().items() if target.startswith("socket:")}


def shut_down(inodes: Iterable[str], server_port: int | None = None) -> int:
    """Shuts down the TCP connections with these inodes, and returns their number.

    Listening sockets are skipped: they block no rank, and shutting down gloo's would abort the process. So are the
    connections that this process has accepted on `server_port`, on which other ranks depend.
    """
    return _sum_over(inodes, lambda descriptor: _shut_down_tcp(descriptor, server_port))


def bytes_moved(inodes: Iterable[str]) -> int:
    """Returns the bytes that the TCP connections with these inodes have sent and received."""
    return _sum_over(inodes, _tcp_bytes)


def _tcp_bytes(descriptor: int) -> int:
    # Without SOCK_NONBLOCK, Python would apply the program's default timeout, and so change the original's mode.
    with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=os.dup(descriptor)) as connection:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES.size)
    return int(sum(TCP_BYTES.unpack(info.ljust(TCP_BYTES.size, b"\0"))))


def _sum_over(inodes: Iterable[str], function: Callable[[int], int]) -> int:
    wanted = set(inodes)
    count = 0
    for inode, descriptor in open_connections().items():
        if inode not in wanted:
            continue
        with contextlib.suppress(OSError):
            copy = os.dup(descriptor)
            try:
                if os.readlink(f"/proc/self/fd/{copy}") == inode:  # the descriptor may have been reused
                    count += function(copy)
            finally:
                os.close(copy)
    return count


def _shut_down_tcp(descriptor: int, server_port: int | None) -> bool:
    with socket.socket(fileno=os.dup(descriptor)) as connection:
        tcp = connection.family in (socket.AF_INET, socket.AF_INET6) and connection.type == socket.SOCK_STREAM
        if not tcp or connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return False
        if connection.getsockname()[1] == server_port:
            return False
        connection.shutdown(socket.SHUT_RDWR)
        return True
