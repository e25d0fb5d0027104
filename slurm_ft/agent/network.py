"""Addresses and ports of this host, and the way of its ranks to the Lighthouse."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from slurm_ft.io_thread import IOThread
from slurm_ft.peer_stream import address_towards
from slurm_ft.storage import retry

PORTS = range(20_000, 32_000)
"""Below the kernel's ephemeral range, so that no outgoing connection takes a port we chose."""


def free_port(host: str = "") -> int:
    """A port that is free now, from PORTS. Nothing reserves it: a rank that finds it taken fails and the
    next attempt gets another."""
    start = int.from_bytes(os.urandom(4), "big")
    for offset in range(len(PORTS)):
        port = PORTS[(start + offset * 7) % len(PORTS)]
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((host, port))
            return port
    raise OSError("no port between 20000 and 32000 is free")


def reachable(name: str, others: Sequence[str]) -> str:
    """An address of this host that the `others` reach, where `name` stands for it.

    Debian lets a host's own name stand for 127.0.1.1: then it is the address from which we would talk to one of the
    others. An address instead of a name is taken as it is, and so is what it stands for where nobody knows the
    others. Raises OSError when there is none.
    """
    found = [str(item[4][0]) for item in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)]
    if name in found:
        return found[0]
    towards = []
    for other in others:
        with contextlib.suppress(OSError):
            far = str(socket.getaddrinfo(other, None, type=socket.SOCK_STREAM)[0][4][0])
            towards.append(address_towards(f"udp://[{far}]:9" if ":" in far else f"udp://{far}:9"))
    for address in found + towards:
        if not is_of_one_host(address):
            return address
    if not towards:
        return found[0]
    raise OSError(f"it stands for {found[0]} here, which no other host reaches")


def is_of_one_host(address: str) -> bool:
    """Does this address lead nowhere but to the host itself, or to its link?"""
    plain = ipaddress.ip_address(address.partition("%")[0])
    return plain.is_loopback or plain.is_link_local


ADDRESS_WITHIN = 1.0

HOLD = 30.0
LOOK = 0.05
"""Seconds between two looks at the address of a Lighthouse that is being started again."""
REACH = 5.0
"""Seconds within which a Lighthouse that is there answers a connection."""
DELIVERY = 0.25
"""Seconds that a rank may take to read a reply that was forwarded to it."""


class Forwarder:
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
            if self._files.busy_for < ADDRESS_WITHIN:
                self._last = await asyncio.wait_for(self._files.do(self._address_file.read_text), ADDRESS_WITHIN)
        return self._last.strip()

    async def _connect(self, within: float = REACH) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """A connection to the Lighthouse. Raises OSError when there is none to be had."""
        async with asyncio.timeout(HOLD):
            while not (address := await self._address()):
                await asyncio.sleep(LOOK)
        if self.fenced:
            raise ConnectionError("this host is cut off")
        if (task := asyncio.current_task()) in self._tasks:
            self._tasks[task] = address
        target = urlsplit(address)
        return await asyncio.wait_for(asyncio.open_connection(target.hostname, target.port), within)

    async def reaches(self, within: float = REACH) -> bool:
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
        return not address or all(at + DELIVERY < received for other, at in self._replied.items() if other != address)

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
