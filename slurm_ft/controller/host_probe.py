"""Distinguishes an unreachable node from a slow agent with a TCP probe."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any

from slurm_ft.agent.network import PORTS

ANSWERS_WITHIN = 1.2
"""Seconds in which a lost packet is sent once more."""
NO_PORT = PORTS[-1]
"""On which next to never anybody listens, of those that the hosts of a run must be able to reach."""


class HostProber:
    """Tells a host that is gone from an agent that is late.

    The kernel of a host that is there answers at once, however busy the host is: it refuses a connection to a port on
    which nobody listens. One that has answered before and does not any more is gone, or cut off. Where a firewall
    answers for nobody, silence alone tells.
    """

    def __init__(self, do: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """`do` runs what takes time."""
        self._do = do
        self._answers = dict[str, bool]()
        self._asked = set[str]()

    def is_unreachable(self, address: str) -> bool:
        return self._answers.get(address) is False

    def probe(self, address: str) -> None:
        """Look whether the host at this address is there, unless that is done already."""
        if address and address not in self._asked:
            self._asked.add(address)
            self._do(self._probe(address))

    async def _probe(self, address: str) -> None:
        began = time.monotonic()
        there = await _answers(address)
        self._asked.discard(address)
        if there:
            self._answers[address] = True
        elif address in self._answers and time.monotonic() - began < 2 * ANSWERS_WITHIN:  # or it was we who were late
            self._answers[address] = False


async def _answers(address: str) -> bool:
    try:
        async with asyncio.timeout(ANSWERS_WITHIN):
            _, writer = await asyncio.open_connection(address, NO_PORT)
        writer.close()
    except ConnectionRefusedError:
        return True
    except (OSError, TimeoutError):
        return False
    return True
