"""Transfers chunks over libfabric: the donor writes them directly into the receiver's tensors.

Requests, checksums, the receiver's address and its memory keys stay on the authenticated TCP connection. The donor
exposes no memory, so a state cannot be read through the fabric even if the provider's keys are weak, and the donor
knows when its tensors are free again. The receiver's memory is writable for one transfer only, and each chunk must
match its checksum.

GPU memory that libfabric cannot register is staged: such chunks are written from and into buffers in host memory.
The buffers take 64 MiB per connection at the receiver, and 4 MiB at the donor. Checksums are always computed in host
memory. Socket and shared-memory providers need the receiver's CPU, so a thread polls during the transfer. A rank
without a GPU uses the card with the node's address, or else the first card.

Closing revokes the memory keys first. If the provider then hangs, the tensors are never freed. A donor continues, but a
receiver restarts, because a late write could change its state.
"""

from __future__ import annotations

import base64
import itertools
import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

import torch

from slurm_ft.native.errors import NativeError, TimedOut, Unavailable
from slurm_ft.native.fabric import RDMA_PROVIDERS, Port, WriteSegment
from slurm_ft.node.topology import nearest_cards
from slurm_ft.train import notices
from slurm_ft.train.replicas.healing.transport.wire import PeerRefused, TransportError
from slurm_ft.train.runtime.gpu import bus_id
from slurm_ft.train.state.chunks import ChunkedTensors, byte_view

logger = logging.getLogger(__name__)
T = TypeVar("T")
Place = tuple[int, int]
"""A remote address and its memory key."""

STILL_WRITABLE = "libfabric has not closed, so a late write could change this rank's state: the rank must restart"
_still_writable = threading.Event()


def _own_cards(data: ChunkedTensors) -> list[str]:
    """Returns the network cards, nearest to this rank's GPU first, so that the ranks of a node do not share one."""
    if not torch.cuda.is_initialized():
        return []
    if data.on_gpu:
        index = next(region.device for region in data.memory if region.kind != "cpu")
        torch.cuda.set_device(index)  # libfabric calls the GPU runtime in this thread
    else:  # not the current device, which is 0 in a connection's thread
        index = max(range(torch.cuda.device_count()), key=torch.cuda.memory_allocated)
    return nearest_cards(bus_id(index), index)


def _open_port(provider: str, host: str, data: ChunkedTensors, register: Callable[..., T]) -> tuple[Port, dict[int, T]]:
    """Returns a port, and the result of `register` for each tensor that need not be staged, by its number."""
    cards = _own_cards(data)

    def attempt(gpu: bool) -> tuple[Port, dict[int, T]]:
        port = Port(provider, host, gpu, cards)
        port.owners.append(data)
        regions = {number: region for number, region in enumerate(data.memory) if gpu or region.kind == "cpu"}
        try:
            return port, {number: register(port, *region) for number, region in regions.items()}
        except BaseException:
            port.close()
            raise

    try:
        return attempt(data.on_gpu)
    except NativeError as error:
        if not data.on_gpu:
            raise
        opened = attempt(gpu=False)
        logger.warning("libfabric cannot use GPU memory; the state passes through host memory: %s", error)
        return opened


def _host_buffers(port: Port, data: ChunkedTensors, count: int) -> torch.Tensor:
    """Returns a row for each of `count` chunks. Connections must not share them: a failed write may still be active."""
    buffers = torch.empty(count, min(data.chunk_bytes, data.bytes), dtype=torch.uint8, device="cpu")
    port.owners.append(buffers)
    return buffers


class ExposedMemory:
    """The receiver's tensors, registered for remote writes until `close`."""

    def __init__(self, provider: str, host: str, data: ChunkedTensors) -> None:
        self._port, regions = _open_port(provider, host, data, Port.expose)
        self._places = {number: [region.address, region.key] for number, region in regions.items()}
        self._data = data
        self._connection = threading.local()
        self.provider = self._port.provider

    def invitation(self, depth: int) -> dict[str, Any]:
        """Returns the addresses and memory keys that the donor needs. Send them over an authenticated connection only.

        `depth` is the limit on the outstanding requests of this thread's connection.
        """
        address = base64.b64encode(self._port.address).decode()
        places = [self._places.get(number) for number in range(len(self._data.memory))]
        slots = self._expose_slots(depth) if None in places else []
        return {"provider": self.provider, "address": address, "places": places, "slots": slots}

    def _expose_slots(self, depth: int) -> list[list[int]]:
        buffers = _host_buffers(self._port, self._data, depth)
        self._connection.slots = itertools.cycle(buffers)
        try:
            regions = [self._port.expose(slot.data_ptr(), slot.nbytes) for slot in buffers]
        except NativeError as error:
            logger.warning("cannot use libfabric; receiving the state over TCP: %s", error)
            return []
        return [[region.address, region.key] for region in regions]

    def collect(self, chunk: int) -> None:
        """Moves the staged parts of a chunk to the GPU. Call it for each PUT of this thread's connection, in order."""
        if len(self._places) == len(self._data.memory):
            return
        slot = byte_view(next(self._connection.slots))
        for (number, _, size), buffer in zip(self._data.extents(chunk), self._data.receive_buffers(chunk), strict=True):
            if number not in self._places:
                buffer[:] = slot[:size]
            slot = slot[size:]
        self._data.flush(chunk)

    def close(self) -> None:
        """Ends all remote writes. Raises TransportError if that is not certain, so that nobody trains on the state."""
        try:
            self._port.close()
        except TimedOut as error:
            _still_writable.set()
            raise TransportError(STILL_WRITABLE) from error


def require_closed() -> None:
    """Raises TransportError if the memory of an earlier transfer may still be written to."""
    if _still_writable.is_set():
        raise TransportError(STILL_WRITABLE)


def expose_memory(backend: str, host: str, data: ChunkedTensors) -> ExposedMemory | None:
    """Registers the tensors for remote writes.

    Returns None if TCP is to be used, with a warning if libfabric failed. Raises TransportError if an earlier transfer
    could not be closed.
    """
    if not backend.startswith("fabric"):  # auto: no provider has been measured to be faster
        return None
    require_closed()
    requested = backend.partition(":")[2]
    try:
        exposed = ExposedMemory(requested, host, data)
    except NativeError as error:
        logger.warning("cannot use libfabric; receiving the state over TCP: %s", error)
        return None
    if requested in ("", "verbs") and exposed.provider not in RDMA_PROVIDERS:
        logger.warning("libfabric offers no RDMA through verbs, cxi or efa here; falling back to %s", exposed.provider)
        notices.warn("heal-rdma", "--state-transport fabric finds no RDMA card; the default transport may be faster")
    return exposed


class Sender:
    """The donor's libfabric endpoint, which stays open while the state is served."""

    def __init__(self, provider: str, host: str, data: ChunkedTensors) -> None:
        self._port, registered = _open_port(provider, host, data, Port.lend)
        self._is_staged = len(registered) < len(data.memory)
        self._data = data
        self.provider = provider

    def connect(self, invitation: Mapping[str, Any]) -> RemoteTarget:
        """Connects to a receiver. Raises PeerRefused if its invitation is malformed, and NativeError if it is
        unreachable."""
        try:
            address = base64.b64decode(invitation["address"])
            places = [None if place is None else _parse_place(place) for place in invitation["places"]]
            slots = [_parse_place(slot) for slot in invitation.get("slots", [])]
        except (KeyError, TypeError, ValueError):
            raise PeerRefused("the receiver's memory description is malformed") from None
        if len(places) != len(self._data.memory):
            raise PeerRefused(f"the receiver has {len(places)} tensors, but the state has {len(self._data.memory)}")
        if None in places and not slots:
            raise Unavailable("the receiver has registered neither its GPU memory nor host buffers")
        stage = None
        if self._is_staged:
            stage = _host_buffers(self._port, self._data, 1)
            self._port.lend(stage.data_ptr(), stage.nbytes)
        return RemoteTarget(self._port, self._port.connect(address), self._data, places, itertools.cycle(slots), stage)

    def close(self) -> None:
        try:
            self._port.close()
        except TimedOut as error:  # the port only reads the tensors, and keeps them alive
            logger.warning("leaving a libfabric port open: %s", error)


def _parse_place(place: Any) -> Place:
    address, key = place
    return int(address), int(key)


@dataclass
class RemoteTarget:
    """The donor's handle to a receiver's exposed memory, for one connection."""

    port: Port
    peer: int
    data: ChunkedTensors
    places: list[Place | None]
    """Where each tensor goes, or None if the receiver stages it."""
    slots: Iterator[Place]
    """The receiver's host buffers. Each chunk takes the next."""
    stage: torch.Tensor | None
    """The donor's host buffer, if it stages."""

    def put(self, chunk: int, seconds: float) -> None:
        """Writes one chunk within `seconds`. Raises NativeError if that fails: do not use this target again then."""
        slot_address, slot_key = next(self.slots, (0, 0))
        buffers = self.data.buffers(chunk) if self.stage is not None else []
        segments = []
        position = 0
        for part, (number, offset, size) in enumerate(self.data.extents(chunk)):
            source = self.data.memory[number].address + offset
            if self.stage is not None and self.data.memory[number].kind != "cpu":
                byte_view(self.stage)[position : position + size] = buffers[part]
                source = self.stage.data_ptr() + position
            place = self.places[number]
            if place is not None:
                address, key = place
                segments.append(WriteSegment(source, size, address + offset, key))
            else:
                segments.append(WriteSegment(source, size, slot_address + position, slot_key))
            position += size
        self.port.write(self.peer, segments, seconds)
