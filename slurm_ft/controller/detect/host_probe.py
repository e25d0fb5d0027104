"""Distinguishes an unreachable node from a slow agent with a TCP probe."""

from __future__ import annotations

import asyncio
import time

from slurm_ft.agent.network import PORTS
from slurm_ft.controller.tasks import Spawn

PROBE_TIMEOUT = 1.2
"""Seconds for one probe: enough for TCP to retransmit a lost SYN once."""
CLOSED_PORT = PORTS[-1]
"""A port that is almost always closed, from the range that must be reachable between the nodes of a run."""


class HostProber:
    """Probes nodes by connecting to a closed port.

    The kernel of a live node refuses the connection at once, however busy the node is. A node counts as unreachable
    only if it has responded before. Behind a firewall that drops the probes, only the heartbeat timeout applies.
    """

    def __init__(self, spawn: Spawn) -> None:
        self._spawn = spawn
        self._reachable = dict[str, bool]()
        self._probing = set[str]()
        self._missed = set[str]()

    def is_unreachable(self, address: str) -> bool:
        return self._reachable.get(address) is False

    def has_missed_probe(self, address: str) -> bool:
        """Returns whether the node has ever failed to respond, be it only because of a firewall."""
        return address in self._missed

    def probe(self, address: str) -> None:
        """Starts a probe in the background, unless one is already running for this address."""
        if address and address not in self._probing:
            self._probing.add(address)
            self._spawn(self._probe(address))

    async def _probe(self, address: str) -> None:
        began = time.monotonic()
        reachable = await _responds(address)
        self._probing.discard(address)
        if reachable:
            self._reachable[address] = True
        elif time.monotonic() - began < 2 * PROBE_TIMEOUT:  # else this process was paused
            self._missed.add(address)
            if address in self._reachable:
                self._reachable[address] = False


async def _responds(address: str) -> bool:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            _, writer = await asyncio.open_connection(address, CLOSED_PORT)
        writer.close()
    except ConnectionRefusedError:
        return True
    except (OSError, TimeoutError):
        return False
    return True
