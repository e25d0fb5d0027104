"""The bytes of chunks over libfabric: the donor writes them to where they belong in the receiver's memory.

What is asked for, and digests, stay on the authenticated connection of `transport`; so do the receiver's address and
the keys of its memory. The donor opens nothing: nobody can read a state through the fabric, whatever the provider's
keys are worth, and the donor knows when its memory is no longer needed. A receiver's memory is open to writers for one
transfer, and each chunk counts only with its digest.
"""

from __future__ import annotations

import base64
import logging
from collections.abc import Mapping
from typing import Any

from slurm_ft.native.errors import NativeError
from slurm_ft.native.fabric import Port, WriteSegment
from slurm_ft.train.transport_chunks import ChunkRow
from slurm_ft.train.transport_wire import Refused

logger = logging.getLogger(__name__)


class Landing:
    """This rank's tensors, open to a donor until `close`."""

    def __init__(self, port: Port, row: ChunkRow) -> None:
        self._port, self._row = port, row  # which keeps the tensors alive
        self._places = [port.expose(*place) for place in row.memory]

    def invitation(self) -> dict[str, Any]:
        """What the donor has to know. Only for a connection whose other end holds the run's key."""
        address = base64.b64encode(self._port.address).decode()
        places = [[place.address, place.key] for place in self._places]
        return {"provider": self._port.provider, "address": address, "places": places}

    def close(self) -> None:
        self._port.close()


def open_landing(way: str, host: str, row: ChunkRow) -> Landing | None:
    """None when the state should come over our own connections, for which the log has the reason if it was to be
    otherwise."""
    if not way.startswith("fabric"):  # auto: no provider has been measured to be faster
        return None
    try:
        port = Port(way.partition(":")[2], host, row.on_gpu)
    except NativeError as error:
        logger.warning("the state comes over TCP: %s", error)
        return None
    try:
        return Landing(port, row)
    except NativeError as error:
        logger.warning("the state comes over TCP: %s", error)
        port.close()
        return None


class Sender:
    """A donor's port, for as long as its state is offered."""

    def __init__(self, provider: str, host: str, row: ChunkRow) -> None:
        self._port, self._row = Port(provider, host, row.on_gpu), row
        self.provider = provider
        try:
            for place in row.memory:
                self._port.lend(*place)
        except BaseException:
            self._port.close()
            raise

    def aim(self, invitation: Mapping[str, Any]) -> Target:
        """Raises Refused for an invitation that is damaged, NativeError for one that cannot be used."""
        try:
            address = base64.b64decode(invitation["address"])
            places = [(int(place), int(key)) for place, key in invitation["places"]]
        except (KeyError, TypeError, ValueError):
            raise Refused("its memory is described in a way that is not understood") from None
        if len(places) != len(self._row.memory):
            raise Refused(f"it has {len(places)} tensors, and the state has {len(self._row.memory)}")
        return Target(self._port, self._port.connect(address), places, self._row)

    def close(self) -> None:
        self._port.close()


class Target:
    """A receiver's memory."""

    def __init__(self, port: Port, peer: int, places: list[tuple[int, int]], row: ChunkRow) -> None:
        self._port, self._peer, self._places, self._row = port, peer, places, row

    def put(self, chunk: int, seconds: float) -> None:
        """Write one chunk. Raises NativeError when it did not arrive."""
        pieces = []
        for number, offset, size in self._row.extents(chunk):
            address, key = self._places[number]
            pieces.append(WriteSegment(self._row.memory[number].address + offset, size, address + offset, key))
        self._port.write(self._peer, pieces, seconds)
