"""Lets a rank give up a process group between replicas that is still connecting, after a time or for a lost member.

A group first connects to its quorum's store. The replica that serves the store may be the lost one. torch's client
retries a dead store beyond its timeout and cannot be interrupted. So a client is created only when the port accepts
connections and the group is not aborted, and in short tries.

With gloo, of each pair of members, one then waits for the other to connect. If that one has died or given up, gloo
waits for five times the group's timeout, and there is no connection that survivors.py could shut down. So the group
connects in a thread that can be left behind, as in nccl.py.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import math
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable
from concurrent import futures
from datetime import timedelta
from types import ModuleType
from typing import Any

from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.replicas import survivors
from slurm_ft.train.runtime.communication.address import own_address
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.util.threads import in_thread

SETUP_FACTOR = 10.0
MIN_SETUP_SECONDS = 30.0

_limits: weakref.WeakKeyDictionary[Any, SetupLimit] = weakref.WeakKeyDictionary()

GLOO_POLL_INTERVAL = 0.05

STORE_CONNECT_TIMEOUT = 2.0
"""The timeout in seconds for one try to connect to a store. torch may take three times as long."""
STORE_POLL_INTERVAL = 0.05


class SetupLimit:
    """The seconds for which a group may connect, besides the timeout of its library.

    All replicas wait for a member whose link is silent. So once a group has connected, the next gets SETUP_FACTOR times
    the longest setup, but at least MIN_SETUP_SECONDS and half a collective's timeout. The limit doubles each time it
    expires.
    """

    def __init__(self) -> None:
        self._minimum = max(MIN_SETUP_SECONDS, default_timeouts().get("process_group", 0.0) / 2)
        self._longest: float | None = None
        self._expired = 0.0

    @property
    def seconds(self) -> float:
        if self._longest is None:
            return math.inf
        return max(self._minimum, SETUP_FACTOR * self._longest, 2 * self._expired)

    def on_connected(self, seconds: float) -> None:
        if self._longest is None or seconds > self._longest:
            self._longest = seconds
        self._expired = 0.0

    def on_expired(self) -> None:
        self._expired = self.seconds

    def on_link_failure(self) -> None:
        """Takes back the doubling: the setup was not slow."""
        self._expired = 0.0


def limit_of(group: Any) -> SetupLimit:
    """Returns the limit of a torchft process group.

    Each has its own, because the test of a pair does not show what all replicas need.
    """
    return _limits.setdefault(group, SetupLimit())


def patch_gloo(module: Any, aborted: Callable[[], bool]) -> None:
    """Patches torchft's ProcessGroupGloo. `module` is torchft.process_group.

    `aborted()` returns whether the group that the calling thread configures has lost a member.
    """

    def create(original: Any, owner: Any, store: Any, rank: int, size: int) -> Any:
        limit = limit_of(owner) if size > 1 else SetupLimit()
        began = time.monotonic()
        result = in_thread("slurm-ft gloo setup", lambda: original(owner, store, rank, size))
        while not futures.wait([result], GLOO_POLL_INTERVAL).done:
            if aborted():
                raise ConnectionAbortedError("a member of this quorum was lost, or cannot connect")
            waited = time.monotonic() - began
            if waited > limit.seconds:
                limit.on_expired()
                raise TimeoutError(f"the replicas did not connect within {waited:.0f} s")
        group = result.result()
        limit.on_connected(time.monotonic() - began)
        return group

    torchft_patches.wrap_gloo_group(module, create)


def patch_store(module: ModuleType) -> None:
    """Patches how torchft advertises a quorum's store, and connects to it. `module` is torchft.process_group."""
    torchft_patches.patch_store_address(module, lambda: own_address(os.environ))
    torchft_patches.wrap_store_client(module, _create_store_client)


def _create_store_client(original: Callable[..., Any], store_addr: str, timeout: timedelta) -> Any:
    deadline = time.monotonic() + timeout.total_seconds()
    while True:
        _wait_for_listener(store_addr, deadline)
        remaining = max(deadline - time.monotonic(), STORE_POLL_INTERVAL)
        try:
            store = original(store_addr, timeout=timedelta(seconds=min(STORE_CONNECT_TIMEOUT, remaining)))
        except RuntimeError:  # the base class of torch's network errors
            if time.monotonic() >= deadline:
                raise
        else:
            store.set_timeout(timeout)
            return store


def _wait_for_listener(address: str, deadline: float) -> None:
    """Waits until `host:port/prefix` accepts connections.

    Raises:
        ConnectionAbortedError: The process group that needs the store was aborted.
        OSError: No connection succeeded before `deadline` (time.monotonic()).
    """
    host_and_port, _, _ = address.partition("/")
    host, _, port = host_and_port.rpartition(":")
    while True:
        if survivors.configure_aborted():
            raise ConnectionAbortedError("a member of this quorum was lost")
        try:
            socket.create_connection((host.strip("[]"), int(port)), timeout=STORE_CONNECT_TIMEOUT).close()
        except OSError:
            if time.monotonic() >= deadline:
                raise
            threading.Event().wait(STORE_POLL_INTERVAL)
        else:
            return
