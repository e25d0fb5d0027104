"""A local TCP proxy that gives ranks a fixed address for the Lighthouse, which may restart or move.

It also keeps the ranks of a partitioned node out of the quorum.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.run_folder import linked_files
from slurm_ft.util import lookup
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import retry

ADDRESS_READ_TIMEOUT = 1.0

RESTART_TIMEOUT = 30.0
POLL_INTERVAL = 0.05
"""Seconds between reads of the address file while the Lighthouse restarts."""
CONNECT_TIMEOUT = 5.0
"""Seconds to wait for the Lighthouse to accept a connection."""
MAX_DELIVERY_DELAY = 0.25
"""Seconds that a rank may take to read a reply that was forwarded to it."""

FENCE_CHECK_INTERVAL = 0.25
FENCE_AFTER = 1.75
PROBE_TIMEOUT = 0.8
"""Seconds of controller silence before the agent probes the Lighthouse, and the timeout of that probe. Together they
must be short enough to fence a partitioned node before the controller declares it lost."""


class LighthouseProxy:
    """Forwards connections from a loopback port to the current Lighthouse.

    The address file is read for each connection, with the last known address as a fallback. An empty file means that
    the Lighthouse is restarting, and new connections then wait for up to RESTART_TIMEOUT seconds.

    While `fenced` is set, nothing is forwarded. The replica of a partitioned node may have been restarted elsewhere, so
    its old ranks must not rejoin when the network recovers.

    While `is_muted` is set, heartbeats and requests for a quorum are held back, so that the Lighthouse takes the
    replica for dead. Its status page stays readable: a rank that wakes learns there that it must not save its state.
    """

    def __init__(self, address_file: Path) -> None:
        self._address_file = address_file
        self._read_address = partial(linked_files.read, address_file)
        self._server: asyncio.Server | None = None
        self._files = IOThread("lighthouse")
        self._last_address = ""
        self._tasks: dict[asyncio.Task[None], str] = {}
        """Maps each forwarding task to its Lighthouse address, or to '' until that is known."""
        self._replied: dict[str, float] = {}  # when each Lighthouse last sent data
        self.fenced = False
        self.is_muted = False

    async def start(self) -> str | None:
        """Starts listening. Returns the URL for the ranks, or None if the run has no Lighthouse."""
        if not retry(lookup.exists, refreshed(self._address_file)):
            return None
        self._last_address = retry(self._read_address).strip()
        self._server = await asyncio.start_server(self._forward, "127.0.0.1", 0)
        return f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks[task] = ""
        writers = [writer]

        def on_reply() -> None:
            self._replied[address] = time.monotonic()

        try:
            request = await reader.read(65536) if self.is_muted else b""
            while self.is_muted and not request.startswith(b"GET "):
                await asyncio.sleep(POLL_INTERVAL)
            upstream_reader, upstream_writer = await self._connect()
            upstream_writer.write(request)
            writers.append(upstream_writer)
            address = self._tasks[task]
            await asyncio.gather(_pump(reader, upstream_writer), _pump(upstream_reader, writer, on_reply))
        except (OSError, ValueError, asyncio.CancelledError):
            pass  # the rank sees a closed connection and reconnects
        finally:
            del self._tasks[task]
            for stream in writers:
                stream.close()

    async def _address(self) -> str:
        with contextlib.suppress(OSError):  # including TimeoutError
            if self._files.busy_for < ADDRESS_READ_TIMEOUT:
                async with asyncio.timeout(ADDRESS_READ_TIMEOUT):
                    self._last_address = await self._files.do(self._read_address)
        return self._last_address.strip()

    async def _connect(self, timeout: float = CONNECT_TIMEOUT) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connects to the Lighthouse. Raises OSError if it is unreachable or this node is fenced."""
        async with asyncio.timeout(RESTART_TIMEOUT):
            while not (address := await self._address()):
                await asyncio.sleep(POLL_INTERVAL)
        if self.fenced:
            raise ConnectionError("this node is fenced")
        if (task := asyncio.current_task()) in self._tasks:
            self._tasks[task] = address
        target = urlsplit(address)
        async with asyncio.timeout(timeout):
            return await asyncio.open_connection(target.hostname, target.port)

    async def is_reachable(self, timeout: float = CONNECT_TIMEOUT) -> bool:
        """Returns whether the Lighthouse's node is reachable. A restarting Lighthouse counts as reachable."""
        try:
            if await self._address():
                _, writer = await self._connect(timeout)
                writer.close()
                with contextlib.suppress(OSError):
                    await writer.wait_closed()
            return True
        except ConnectionRefusedError:
            return True  # the node responded
        except (OSError, ValueError):
            return False

    async def is_current(self, received: float) -> bool:
        """Returns whether a reply that a rank got at `received` can only have come from the current Lighthouse."""
        address = await self._address()
        return not address or all(
            at + MAX_DELIVERY_DELAY < received for other, at in self._replied.items() if other != address
        )

    def fence(self) -> None:
        """Closes all connections, dropping data in flight, and rejects new ones."""
        self.fenced = True
        self._drop(*self._tasks)

    def set_muted(self, is_muted: bool) -> None:
        if is_muted and not self.is_muted:
            self._drop(*self._tasks)
        self.is_muted = is_muted

    async def drop_stale_connections(self) -> None:
        """Closes the connections to previous Lighthouses, so that ranks reconnect to the current one. Ranks could
        otherwise wait minutes on a dead or frozen node."""
        address = await self._address()
        self._drop(*(task for task, target in self._tasks.items() if target not in ("", address)))

    def _drop(self, *tasks: asyncio.Task[None]) -> None:
        for task in tasks:
            task.cancel()

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        self._drop(*self._tasks)
        await asyncio.gather(*self._tasks, return_exceptions=True)


async def _pump(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, on_data: Callable[[], None] = lambda: None
) -> None:
    try:
        while block := await reader.read(65536):
            on_data()
            writer.write(block)
            await writer.drain()
        with contextlib.suppress(OSError):
            writer.write_eof()
    except OSError:
        writer.close()
        raise


async def fence_when_cut_off(link: ControllerLink, proxy: LighthouseProxy) -> None:
    """Fences the ranks whenever both the controller and the Lighthouse are unreachable. Runs until it is cancelled.

    The controller will replace a partitioned node, so its ranks must not rejoin the quorum when the network
    recovers. If only the controller is down, they keep training.
    """
    while True:
        await asyncio.sleep(FENCE_CHECK_INTERVAL)
        if link.silence() <= FENCE_AFTER:
            continue
        if await proxy.is_reachable(PROBE_TIMEOUT):
            continue
        if not proxy.fenced:
            print("slurm-ft agent: controller and Lighthouse are unreachable; fencing the ranks", file=sys.stderr)
            proxy.fence()
