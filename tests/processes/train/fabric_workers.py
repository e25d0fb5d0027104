"""libfabric scenarios for test_transport.py. Each runs in a forked process."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import threading
import time
from types import SimpleNamespace
from typing import Any
from unittest import TestCase, mock

import torch
import transport_workers
from transport_workers import LONG, Transport, big_state, dying_donor, expect, make, same, simulate_gpu

from slurm_ft.native import Unavailable
from slurm_ft.train import notices
from slurm_ft.train.replicas.healing.transport import PeerGone, TransportError, fabric
from slurm_ft.train.state import chunks as state_chunks
from slurm_ft.train.state.chunks import ChunkedTensors

BACKEND = "fabric:tcp"


def fabric_writes_in_place() -> None:
    """Receives two consecutive steps, into new tensors and into the receiver's own."""
    donor = make(chunk_bytes=1000)
    own = big_state(9)
    for receiver in (make(backend=BACKEND), make(backend=BACKEND, into=lambda: own)):
        for step in (1, 2):
            donor.send_checkpoint([1], step, big_state(step), LONG)
            assert same(receiver.recv_checkpoint(0, donor.metadata(), step, LONG), big_state(step))
            donor.disallow_checkpoint()
            assert receiver.bytes_put == receiver.bytes_received == 4 * 3077
    assert same(own["user"], big_state(2)["user"])


def frozen_weights_move_only_if_they_differ() -> None:
    transport_workers.frozen_weights_move_only_if_they_differ(BACKEND)


def transfer_resumes_from_another_donor() -> None:
    own = big_state(9)
    state = big_state(3)
    receiver = make(backend=BACKEND, into=lambda: own, connections=2)
    with dying_donor(state, 3) as address, expect(PeerGone, ""):
        receiver.recv_checkpoint(0, address, 3, LONG)
    assert receiver.torn and receiver.bytes_put
    donor = make(chunk_bytes=1000)
    donor.send_checkpoint([1], 3, state, LONG)
    assert same(receiver.recv_checkpoint(0, donor.metadata(), 3, LONG), state)
    assert not receiver.torn and same(own["user"], state["user"])


def donor_survives_a_killed_receiver() -> None:
    """The receiver is killed while the donor writes to its memory."""
    donor, here, there = make(chunk_bytes=1000), *socket.socketpair()
    pid = os.fork()
    if not pid:
        make(backend=BACKEND).recv_checkpoint(0, here.recv(99).decode(), 3, LONG)
        os._exit(1)
    put = fabric.RemoteTarget.put
    chunks = list[int]()

    def kill_in_the_middle(target: Any, chunk: int, seconds: float) -> None:
        chunks.append(chunk)
        if len(chunks) == 5:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        put(target, chunk, seconds)

    fabric.RemoteTarget.put = kill_in_the_middle  # type: ignore[method-assign]
    donor.send_checkpoint([1], 3, big_state(3), LONG)
    there.sendall(donor.metadata().encode())
    while len(chunks) < 5:
        time.sleep(0.01)
    began = time.monotonic()
    donor.disallow_checkpoint()
    assert time.monotonic() - began < donor.stall * 2
    fabric.RemoteTarget.put = put  # type: ignore[method-assign]
    arrives(donor, make(backend=BACKEND))


def arrives(donor: Transport, receiver: Transport) -> None:
    donor.send_checkpoint([1], 4, big_state(4), LONG)
    assert same(receiver.recv_checkpoint(0, donor.metadata(), 4, LONG), big_state(4))


def unavailable_fabric_falls_back_to_tcp() -> None:
    """Covers an unknown provider, a provider that the donor lacks, and a missing library."""
    at_the_donor = mock.patch(
        "slurm_ft.train.replicas.healing.transport.donor.Sender", side_effect=Unavailable("no such provider")
    )
    no_library = mock.patch.dict(os.environ, SLURM_FT_NATIVE_LIB="/nowhere")
    for backend, lack in (
        ("fabric:carrier-pigeon", contextlib.nullcontext()),
        (BACKEND, at_the_donor),
        (BACKEND, no_library),
    ):
        receiver = make(backend=backend)
        with lack, TestCase().assertLogs("slurm_ft") as logs:  # type: ignore[attr-defined]
            arrives(make(), receiver)
        assert ("a donor sent" if lack is at_the_donor else "receiving the state over TCP") in logs.output[-1]
        assert not receiver.bytes_put and receiver.bytes_received
        assert "from libfabric to TCP" in notices._warnings.pop("heal-tcp")


def unregistered_gpu_memory_passes_through_the_host() -> None:
    """No provider on a machine without a GPU can register GPU memory."""
    simulate_gpu()
    receiver = make(backend=BACKEND, into=lambda: own)
    own = big_state(9)
    arrives(make(chunk_bytes=100), receiver)
    assert same(own["user"], big_state(4)["user"])
    assert receiver.bytes_put == 4 * 3077


def state_modified_in_transit_is_rejected() -> None:
    """The donor wrongly continues training during the transfer, so the checksums do not match."""
    donor = make(chunk_bytes=1000)
    receiver = make(backend=BACKEND)
    state = big_state(3)
    put = fabric.RemoteTarget.put

    def train_on(target: Any, chunk: int, seconds: float) -> None:
        state["user"]["w"].add_(1)
        put(target, chunk, seconds)

    fabric.RemoteTarget.put = train_on  # type: ignore[method-assign]
    donor.send_checkpoint([1], 3, state, LONG)
    with expect(TransportError, "has a wrong checksum"):
        receiver.recv_checkpoint(0, donor.metadata(), 3, LONG)


def disallow_waits_for_the_transfer() -> None:
    """`disallow_checkpoint` comes in the middle of a transfer, and the state changes at once when it returns."""
    donor = make(chunk_bytes=1000)
    receiver = make(backend=BACKEND)
    state = big_state(3)
    put = fabric.RemoteTarget.put
    begun = threading.Event()

    def slow(target: Any, chunk: int, seconds: float) -> None:
        begun.set()
        put(target, chunk, seconds)

    fabric.RemoteTarget.put = slow  # type: ignore[method-assign]
    donor.send_checkpoint([1], 3, state, LONG)

    def update() -> None:
        begun.wait()
        donor.disallow_checkpoint()
        state["user"]["w"].zero_()

    trainer = threading.Thread(target=update)
    trainer.start()
    assert same(receiver.recv_checkpoint(0, donor.metadata(), 3, LONG), big_state(3))
    trainer.join()


def gpu_memory_is_staged() -> None:
    """At either end or both, with chunks that mix host and GPU tensors, and with all slots in use."""

    def chunked(tensors: list[torch.Tensor], staged: bool) -> ChunkedTensors:
        with mock.patch.object(state_chunks, "on_gpu", lambda tensor: staged and tensor.numel() > 100):
            return ChunkedTensors(tensors, 1000)

    depth = 3
    for at_donor, at_receiver in ((True, True), (True, False), (False, True)):
        sent = [torch.randn(size) for size in (1100, 77, 1000)]
        received = [torch.zeros_like(tensor) for tensor in sent]
        exposed = fabric.ExposedMemory("tcp", "127.0.0.1", chunked(received, at_receiver))
        sender = fabric.Sender(exposed.provider, "127.0.0.1", chunked(sent, at_donor))
        target = sender.connect(exposed.invitation(depth))
        assert (None in target.places) == at_receiver
        assert (target.stage is not None) == at_donor
        for batch in ((0, 3, 6), (8, 4, 1), (2, 5, 7)):
            for chunk in batch:
                target.put(chunk, LONG.seconds)
            for chunk in batch:
                exposed.collect(chunk)
        assert same(received, sent)


def host_state_uses_the_card_of_the_ranks_gpu() -> None:
    cuda = mock.patch.multiple(
        torch.cuda,
        is_initialized=lambda: True,
        device_count=lambda: 8,
        memory_allocated=lambda index: 100 if index == 5 else 0,
        get_device_properties=lambda index: SimpleNamespace(pci_domain_id=0, pci_bus_id=index, pci_device_id=0),
    )
    data = ChunkedTensors([torch.ones(9)])
    cards = mock.patch.object(fabric, "nearest_cards", lambda bus_id, _: [f"near {bus_id}"])
    with cuda, cards, mock.patch.object(fabric, "Port") as port:
        fabric.Sender("verbs", "front", data)
    port.assert_called_once_with("verbs", "front", False, ["near 0000:05:00.0"])


def software_provider_is_reported(fake: str) -> None:
    ctypes.CDLL(fake)
    with TestCase().assertLogs(fabric.logger) as logs:
        for fabrics, backend in (("tcp verbs", "fabric"), ("tcp", "fabric:tcp"), ("tcp", "fabric")):
            os.environ["FAKE_FABRICS"] = fabrics
            fabric.expose_memory(backend, "front", ChunkedTensors([torch.ones(9)]))
    (warning,) = logs.output
    assert "falling back to tcp;ofi_rxm" in warning


def hung_close_stops_only_the_receiver(fake: str) -> None:
    ctypes.CDLL(fake)
    os.environ.update(FAKE_FABRICS="verbs", FAKE_CLOSE_HANGS="1")
    data = ChunkedTensors([torch.ones(9)])
    with mock.patch("slurm_ft.native.fabric.CLOSE_SECONDS", 0):
        fabric.Sender("verbs", "front", data).close()
        exposed = fabric.expose_memory("fabric", "front", data)
        assert exposed is not None
        with expect(TransportError, "a late write"):
            exposed.close()
    with expect(TransportError, "a late write"):
        fabric.expose_memory("fabric", "front", data)
