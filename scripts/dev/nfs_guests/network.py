"""The guests' network: a bridge in a namespace that has no link to the machine."""

from __future__ import annotations

import ctypes
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from nfs_guests.cluster import CheckError

SUBNET = "198.18.250"
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


@contextmanager
def closed_network(guests: Sequence[str]) -> Iterator[None]:
    """Moves this thread, and what it starts, into a new namespace with a tap device for each guest.

    The namespace has no name, so the kernel removes it with its last process.
    """
    with open("/proc/thread-self/ns/net") as outside:
        _check(_libc.unshare(_CLONE_NEWNET), "create a network namespace")
        try:
            _ip("link add switch type bridge")
            _ip(f"address add {SUBNET}.1/24 dev switch")
            _ip("link set switch up")
            for guest in guests:
                _ip(f"tuntap add {guest} mode tap")
                connect(guest)
            yield
        finally:
            _check(_libc.setns(outside.fileno(), _CLONE_NEWNET), "leave the network namespace")


def connect(guest: str) -> None:
    _ip(f"link set {guest} master switch up")


def disconnect(guest: str) -> None:
    """Drops the guest's packets, and closes none of its connections."""
    _ip(f"link set {guest} nomaster")


def _ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def _check(result: int, action: str) -> None:
    if result != 0:
        raise CheckError(f"cannot {action}: {os.strerror(ctypes.get_errno())}")
