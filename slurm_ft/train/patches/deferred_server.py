"""Delays the start of a Manager's server, which sends the Lighthouse heartbeats from the moment that it exists."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.torchft_internals import ClientProxy
from slurm_ft.train.patches.wrapping import wrapped

PLACEHOLDER = "deferred"
ADDRESS_KEY = "slurm-ft/manager_addr"


class DeferredServer:
    """Rank 0 decides whether to defer. The other ranks learn it from the address that torchft passes them."""

    def __init__(self) -> None:
        self.pending = False
        """Whether the server was deferred and has not started yet."""
        self._make_server: Callable[[], Any] | None = None
        self._client = ClientProxy(None)

    @contextlib.contextmanager
    def intercept(self, should_defer: Callable[[], bool]) -> Iterator[None]:
        """Defers the server of the Manager that is created in this context, if `should_defer()`."""
        module = sys.modules["torchft.manager"]

        def server(original: Any, *args: Any, **kwargs: Any) -> Any:
            if not should_defer():
                return original(*args, **kwargs)
            self._make_server = functools.partial(original, *args, **kwargs)
            return SimpleNamespace(address=lambda: PLACEHOLDER, shutdown=lambda: None)

        def client(original: Any, address: str, **kwargs: Any) -> Any:
            self.pending = address == PLACEHOLDER
            return self._client if self.pending else original(address, **kwargs)

        with contextlib.ExitStack() as stack:
            with applying("deferred_server"):
                stack.enter_context(wrapped("deferred_server", module, "ManagerClient", client))
                stack.enter_context(wrapped("deferred_server", module, "ManagerServer", server))
            yield

    def start(self, manager: Any, timeout: timedelta) -> None:
        """Starts the server once all ranks of the replica have called this method, and connects to it."""
        store = manager._store
        if store.add(f"{ADDRESS_KEY}/ranks", 1) == manager._group_world_size:
            store.set(f"{ADDRESS_KEY}/ready", "yes")
        if self._make_server is not None:
            store.wait([f"{ADDRESS_KEY}/ready"], timeout)
            manager._manager = self._make_server()
            store.set(ADDRESS_KEY, manager._manager.address())
        store.wait([ADDRESS_KEY], timeout)
        connect = sys.modules["torchft.manager"].ManagerClient
        self._client.inner = connect(store.get(ADDRESS_KEY).decode(), connect_timeout=manager._connect_timeout)
        self.pending = False
