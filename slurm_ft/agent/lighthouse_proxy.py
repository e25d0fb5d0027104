from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

from slurm_ft.io_thread import IOThread
from slurm_ft.storage import retry

ADDRESS_READ_TIMEOUT = 1.0

RESTART_TIMEOUT = 30.0
POLL_INTERVAL = 0.05
"""Seconds between two looks at the address of a Lighthouse that is being started again."""
CONNECT_TIMEOUT = 5.0
"""Seconds within which a Lighthouse that is there answers a connection."""
MAX_DELIVERY_DELAY = 0.25
"""Seconds that a rank may take to read a reply that was forwarded to it."""


class LighthouseProxy:
    """Carries bytes from a loopback port to the Lighthouse of the day.

    The Lighthouse's address is read anew for each connection, so it can move while the address that the
    ranks were given stays the same. When it cannot be read in time, the last one known is used. While it is
    empty a Lighthouse is being started again, and who asks for it is kept waiting for up to HOLD seconds.

    While it is `fenced` the ranks of a host that was cut off are kept from the Lighthouse: their replica may have
    been started elsewhere meanwhile, and when the network heals they must not come between.
    """

    def __init__(self, address_file: Path) -> None:
        self._address_file = address_file
        self._server: asyncio.Server | None = None
        self._files = IOThread("lighthouse")
        self._last = ""
        self._tasks: dict[asyncio.Task[None], str] = {}
        """What carries bytes, and the address it leads to, '' as long as there is none."""
        self._replied: dict[str, float] = {}  # when each Lighthouse last sent data
        self.fenced = False

    async def start(self) -> str:
        """Listen; gives the address for the ranks, or '' when the run has no Lighthouse."""
        if not retry(self._address_file.exists):
            return ""
        self._last = retry(self._address_file.read_text).strip()
        self._server = await asyncio.start_server(self._carry, "127.0.0.1", 0)
        return f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks[task] = ""
        ends = [writer]

        def replied() -> None:
            self._replied[address] = time.monotonic()

        try:
            far_reader, far_writer = await self._connect()
            ends.append(far_writer)
            address = self._tasks[task]
            await asyncio.gather(_pump(reader, far_writer), _pump(far_reader, writer, replied))
        except (OSError, ValueError, asyncio.CancelledError):
            pass  # the rank sees a closed connection and dials again
        finally:
            del self._tasks[task]
            for end in ends:
                end.close()

    async def _address(self) -> str:
        with contextlib.suppress(OSError):  # including TimeoutError
            if self._files.busy_for < ADDRESS_READ_TIMEOUT:
                self._last = await asyncio.wait_for(self._files.do(self._address_file.read_text), ADDRESS_READ_TIMEOUT)
        return self._last.strip()

    async def _connect(self, within: float = CONNECT_TIMEOUT) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """A connection to the Lighthouse. Raises OSError when there is none to be had."""
        async with asyncio.timeout(RESTART_TIMEOUT):
            while not (address := await self._address()):
                await asyncio.sleep(POLL_INTERVAL)
        if self.fenced:
            raise ConnectionError("this host is cut off")
        if (task := asyncio.current_task()) in self._tasks:
            self._tasks[task] = address
        target = urlsplit(address)
        return await asyncio.wait_for(asyncio.open_connection(target.hostname, target.port), within)

    async def reaches(self, within: float = CONNECT_TIMEOUT) -> bool:
        """Can the Lighthouse be reached from here? One that is being started again is not out of reach."""
        try:
            if await self._address():
                _, writer = await self._connect(within)
                writer.close()
                with contextlib.suppress(OSError):
                    await writer.wait_closed()
            return True
        except ConnectionRefusedError:
            return True  # its host is there
        except (OSError, ValueError):
            return False

    async def is_current(self, received: float) -> bool:
        """Returns whether a reply that a rank got at `received` can only have come from the current Lighthouse."""
        address = await self._address()
        return not address or all(
            at + MAX_DELIVERY_DELAY < received for other, at in self._replied.items() if other != address
        )

    def fence(self) -> None:
        """Carry nothing any more: what is on its way is dropped, and new connections are closed."""
        self.fenced = True
        self._drop(*self._tasks)

    async def follow(self) -> None:
        """The Lighthouse has moved: close what leads elsewhere, so that ranks dial again and reach it. When the last
        one's host is gone or stands still, nothing else may tell them for minutes."""
        address = await self._address()
        self._drop(*(task for task, leads_to in self._tasks.items() if leads_to not in ("", address)))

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
