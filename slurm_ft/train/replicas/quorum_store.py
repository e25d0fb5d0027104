"""Makes torchft connect to a quorum's store in short tries, so that it can give up when a member is lost.

The replica that serves the store may be the lost one. torch's client retries a dead store beyond its timeout and cannot
be interrupted. So a client is created only when the port accepts connections and the group is not aborted.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from types import ModuleType
from typing import Any

from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.replicas import survivors
from slurm_ft.train.runtime.communication.address import own_address

CONNECT_TIMEOUT = 2.0
"""The timeout in seconds for one try to connect to a store. torch may take three times as long."""
POLL_INTERVAL = 0.05


def install(module: ModuleType) -> None:
    """Patches how torchft advertises a quorum's store, and connects to it. `module` is torchft.process_group."""
    torchft_patches.patch_store_address(module, lambda: own_address(os.environ))
    torchft_patches.wrap_store_client(module, _create_store_client)


def _create_store_client(original: Callable[..., Any], store_addr: str, timeout: timedelta) -> Any:
    deadline = time.monotonic() + timeout.total_seconds()
    while True:
        _wait_for_listener(store_addr, deadline)
        remaining = max(deadline - time.monotonic(), POLL_INTERVAL)
        try:
            store = original(store_addr, timeout=timedelta(seconds=min(CONNECT_TIMEOUT, remaining)))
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
            socket.create_connection((host.strip("[]"), int(port)), timeout=CONNECT_TIMEOUT).close()
        except OSError:
            if time.monotonic() >= deadline:
                raise
            threading.Event().wait(POLL_INTERVAL)
        else:
            return
