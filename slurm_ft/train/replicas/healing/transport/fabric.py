"""Transfers chunks over libfabric: the donor writes them directly into the receiver's tensors.

Requests, checksums, the receiver's address and its memory keys stay on the authenticated TCP connection. The donor
exposes no memory, so a state cannot be read through the fabric even if the provider's keys are weak, and the donor
knows when its tensors are free again. The receiver's memory is writable for one transfer only, and each chunk must
match its checksum.
"""

from __future__ import annotations

import base64
import logging
from collections.abc import Mapping
from typing import Any

import torch

from slurm_ft.native.errors import NativeError
from slurm_ft.native.fabric import Port, WriteSegment
from slurm_ft.node.topology import nearest_cards
from slurm_ft.train.replicas.healing.transport.wire import Refused
from slurm_ft.train.state.chunks import ChunkedTensors

logger = logging.getLogger(__name__)


def _open_port(provider: str, host: str, data: ChunkedTensors) -> Port:
    """Opens a port on the network card next to the data's GPU, so that the ranks of a node do not share one."""
    cards = []
    if data.on_gpu and torch.cuda.is_initialized():
        index = next(region.device for region in data.memory if region.kind != "cpu")
        torch.cuda.set_device(index)  # libfabric calls the GPU runtime in this thread
        gpu = torch.cuda.get_device_properties(index)
        cards = nearest_cards(f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0", index)
    return Port(provider, host, data.on_gpu, cards)


class ExposedMemory:
    """The receiver's tensors, registered for remote writes until `close`."""

    def __init__(self, port: Port, data: ChunkedTensors) -> None:
        # the reference keeps the tensors alive
        self._port = port
        self._data = data
        self._regions = [port.expose(*region) for region in data.memory]

    def invitation(self) -> dict[str, Any]:
        """Returns the addresses and memory keys that the donor needs. Send them over an authenticated connection
        only."""
        address = base64.b64encode(self._port.address).decode()
        regions = [[region.address, region.key] for region in self._regions]
        return {"provider": self._port.provider, "address": address, "places": regions}

    def close(self) -> None:
        self._port.close()


def expose_memory(backend: str, host: str, data: ChunkedTensors) -> ExposedMemory | None:
    """Registers the tensors for remote writes. Returns None if TCP is to be used, with a warning if libfabric
    failed."""
    if not backend.startswith("fabric"):  # auto: no provider has been measured to be faster
        return None
    try:
        port = _open_port(backend.partition(":")[2], host, data)
    except NativeError as error:
        logger.warning("cannot use libfabric; receiving the state over TCP: %s", error)
        return None
    try:
        return ExposedMemory(port, data)
    except NativeError as error:
        logger.warning("cannot use libfabric; receiving the state over TCP: %s", error)
        port.close()
        return None


class Sender:
    """The donor's libfabric endpoint, which stays open while the state is served."""

    def __init__(self, provider: str, host: str, data: ChunkedTensors) -> None:
        self._port = _open_port(provider, host, data)
        self._data = data
        self.provider = provider
        try:
            for region in data.memory:
                self._port.lend(*region)
        except BaseException:
            self._port.close()
            raise

    def connect(self, invitation: Mapping[str, Any]) -> Target:
        """Connects to a receiver. Raises Refused if its invitation is malformed, and NativeError if it is
        unreachable."""
        try:
            address = base64.b64decode(invitation["address"])
            regions = [(int(base), int(key)) for base, key in invitation["places"]]
        except (KeyError, TypeError, ValueError):
            raise Refused("the receiver's memory description is malformed") from None
        if len(regions) != len(self._data.memory):
            raise Refused(f"the receiver has {len(regions)} tensors, but the state has {len(self._data.memory)}")
        return Target(self._port, self._port.connect(address), regions, self._data)

    def close(self) -> None:
        self._port.close()


class Target:
    """The donor's handle to a receiver's exposed memory."""

    def __init__(self, port: Port, peer: int, regions: list[tuple[int, int]], data: ChunkedTensors) -> None:
        self._port = port
        self._peer = peer
        self._regions = regions
        self._data = data

    def put(self, chunk: int, seconds: float) -> None:
        """Writes one chunk within `seconds`. Raises NativeError if that fails."""
        buffers = []
        for number, offset, size in self._data.extents(chunk):
            address, key = self._regions[number]
            buffers.append(WriteSegment(self._data.memory[number].address + offset, size, address + offset, key))
        self._port.write(self._peer, buffers, seconds)
