"""Runs in the guest. Scenarios and donors are forked from a process that has imported torch, but not used libfabric."""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import itertools
import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from unittest import TestCase, mock

import pytest
import torch

from slurm_ft.native import PeerLost, TimedOut
from slurm_ft.native.fabric import Port, WriteSegment
from slurm_ft.native.library import path_of
from slurm_ft.train.replicas.healing.transport import PeerGone, PeerTransport, fabric
from slurm_ft.train.state import chunks
from tests.gpus.native import fabric_programs

FORK = multiprocessing.get_context("fork")
VERBS = "verbs;ofi_rxm"
FRONT_END = "198.18.9.1"
CARDS = {"rxe0": "198.18.0.1", "rxe1": "198.18.1.1"}
PACKET_BYTES = 4096
RUN_KEY = b"k" * 32
LONG = timedelta(seconds=60)
LIMIT_SECONDS = 300
SIZES = (3_000_001, 77, 1_200_000)
STATE_BYTES = 4 * sum(SIZES)

State = list[torch.Tensor]


def state_of(step: int) -> State:
    generator = torch.Generator().manual_seed(step)
    return [torch.randint(1 << 30, (size,), dtype=torch.int32, generator=generator) for size in SIZES]


def transport(key: bytes = RUN_KEY, **options: Any) -> PeerTransport[State]:
    return PeerTransport(LONG, FRONT_END, key, stall=LONG.seconds, chunk_bytes=1 << 20, backend="fabric", **options)


def start_donor() -> Callable[[], str]:
    """Forks a donor. Each call of the result makes it serve its next step, and returns its address."""
    here, there = FORK.Pipe()

    def serve() -> None:
        donor = transport()
        for step in itertools.count(1):
            there.recv()
            donor.disallow_checkpoint()
            donor.send_checkpoint([1], step, state_of(step), LONG)
            there.send(donor.metadata())

    def next_step() -> str:
        here.send(None)
        return here.recv()

    FORK.Process(target=serve, daemon=True).start()
    there.close()
    return next_step


def receive(receiver: PeerTransport[State], donor: str, step: int = 1) -> State:
    state = receiver.recv_checkpoint(0, donor, step, LONG)
    assert all(torch.equal(got, sent) for got, sent in zip(state, state_of(step), strict=True))
    return state


def before_fifth_put(action: Callable[[], None]) -> contextlib.AbstractContextManager[Any]:
    put = fabric.RemoteTarget.put
    calls = itertools.count(1)

    def counting_put(target: fabric.RemoteTarget, chunk: int, seconds: float) -> None:
        if next(calls) == 5:
            action()
        put(target, chunk, seconds)

    return mock.patch.object(fabric.RemoteTarget, "put", counting_put)


def kernel_count(subject: str, name: str) -> int:
    """Returns one of the kernel's counters, summed over the cards."""
    return sum(card[name] for card in json.loads(subprocess.check_output(["rdma", "--json", subject, "show"])))


def provider_and_card() -> None:
    for requested in ("", "verbs", VERBS):
        with Port(requested, FRONT_END) as port:
            assert port.provider == VERBS
    for card, address in CARDS.items():
        with Port(node=FRONT_END, cards=["mlx5_9", card]) as by_card, Port(node=address) as by_address:
            assert socket.inet_aton(address) in by_card.address
            assert socket.inet_aton(address) in by_address.address


def whole_transfers() -> None:
    """Into new tensors and in place. The kernel's counters show that the bytes have passed through a card."""
    donor = start_donor()
    own = state_of(9)
    for step, receiver in enumerate([transport(), transport(into=lambda: own)], 1):
        packets = kernel_count("statistic", "sent_pkts")
        state = receive(receiver, donor(), step)
        assert receiver.bytes_put == STATE_BYTES
        assert kernel_count("statistic", "sent_pkts") - packets > STATE_BYTES / PACKET_BYTES
    assert state[0].data_ptr() == own[0].data_ptr()


def staged_gpu_memory() -> None:
    """The large tensors pass as GPU memory, which Debian's libfabric cannot register."""
    chunks.on_gpu = lambda tensor: tensor.numel() > 100
    donor = start_donor()
    receiver = transport()
    with TestCase().assertLogs(fabric.logger) as logs:
        receive(receiver, donor())
    assert "passes through host memory" in logs.output[0]
    assert receiver.bytes_put == STATE_BYTES


def donor_dies() -> None:
    with before_fifth_put(lambda: os.kill(os.getpid(), signal.SIGKILL)):
        dying = start_donor()
    healthy = start_donor()
    own = state_of(9)
    receiver = transport(into=lambda: own)
    with pytest.raises(PeerGone):
        receive(receiver, dying())
    arrived = receiver.bytes_put
    assert arrived
    assert receiver.torn
    receive(receiver, healthy())
    assert receiver.bytes_put == STATE_BYTES - arrived
    assert not receiver.torn


def receiver_dies() -> None:
    """The donor closes its port with writes that nobody acknowledges, and serves the next step."""
    addresses = FORK.SimpleQueue()
    dying = FORK.Process(target=lambda: receive(transport(), addresses.get()))
    dying.start()
    with before_fifth_put(lambda: os.kill(dying.pid, signal.SIGKILL)):
        donor = start_donor()
    addresses.put(donor())
    dying.join()
    assert dying.exitcode == -signal.SIGKILL
    receiver = transport()
    receive(receiver, donor(), 2)
    assert receiver.bytes_put == STATE_BYTES


def wrong_run_key() -> None:
    donor = start_donor()
    own = state_of(9)
    with pytest.raises(PeerGone, match="different secret"):
        receive(transport(b"o" * 32, into=lambda: own), donor())
    assert all(map(torch.equal, own, state_of(9)))


def wrong_memory_key() -> None:
    """The card rejects the writes, and the state arrives over TCP."""
    with mock.patch.object(fabric, "_parse_place", lambda place: (place[0], place[1] ^ 1)):
        donor = start_donor()
    receiver = transport()
    receive(receiver, donor())
    assert receiver.bytes_put == 0
    fabric_programs.writes_where_it_may_and_nowhere_else(VERBS)


def only_exposed_memory_is_writable() -> None:
    """With libfabric's cache of registrations, the key of the exposed page would open all of the lent buffer."""
    source = fabric_programs.memory(1)
    target = fabric_programs.memory(2)
    with Port(node=FRONT_END) as receiver, Port(node=FRONT_END) as donor:
        receiver.lend(ctypes.addressof(target), len(target))
        remote = receiver.expose(ctypes.addressof(target), 4096)
        donor.lend(ctypes.addressof(source), len(source))
        segment = WriteSegment(ctypes.addressof(source), 5, remote.address + len(target) // 2, remote.key)
        with pytest.raises(PeerLost):
            donor.write(donor.connect(receiver.address), [segment], LONG.seconds)
    assert 1 not in bytes(target)
    fabric_programs.writes_nothing_when_closed(VERBS)


def write_and_close(donor_first: bool) -> None:
    source = fabric_programs.memory(1)
    target = fabric_programs.memory(2)
    with Port(VERBS, FRONT_END) as donor, Port(VERBS, FRONT_END) as receiver:
        donor.owners.append(source)
        receiver.owners.append(target)
        remote = receiver.expose(ctypes.addressof(target), len(target))
        donor.lend(ctypes.addressof(source), len(source))
        segment = WriteSegment(ctypes.addressof(source), len(source), remote.address, remote.key)
        peer = donor.connect(receiver.address)
        donor.write(peer, [segment], LONG.seconds)
        assert bytes(target) == bytes(source)
        with contextlib.suppress(TimedOut):
            donor.write(peer, [segment] * 8, 0)  # leaves writes in flight
        if donor_first:
            donor.close()


def repeated_closes() -> None:
    """No close is abandoned, and none leaves anything in the kernel."""
    resources = ("mr", "qp", "cq")
    before = [kernel_count("resource", name) for name in resources]
    for donor_first in [True, False] * 10:
        write_and_close(donor_first)
    assert [kernel_count("resource", name) for name in resources] == before


def fallback_is_reported() -> None:
    os.environ["FI_PROVIDER"] = "^verbs"
    donor = start_donor()
    with TestCase().assertLogs(fabric.logger) as logs:
        receive(transport(), donor())
    assert "falling back to tcp;ofi_rxm" in logs.output[0]


SCENARIOS = (
    provider_and_card,
    whole_transfers,
    staged_gpu_memory,
    donor_dies,
    receiver_dies,
    wrong_run_key,
    wrong_memory_key,
    only_exposed_memory_is_writable,
    repeated_closes,
    fallback_is_reported,
)


def passes(scenario: Callable[[], None]) -> bool:
    def limited() -> None:
        faulthandler.register(signal.SIGALRM, chain=True)
        signal.alarm(LIMIT_SECONDS)
        scenario()

    began = time.monotonic()
    process = FORK.Process(target=limited)
    process.start()
    process.join()
    outcome = "passed" if process.exitcode == 0 else f"FAILED with exit code {process.exitcode}"
    print(f"== {scenario.__name__}: {outcome} ({time.monotonic() - began:.0f} s)")
    return process.exitcode == 0


def main() -> None:
    by_name = {scenario.__name__: scenario for scenario in SCENARIOS}
    names = sys.argv[1:] or list(by_name)
    if not by_name.keys() >= set(names):
        sys.exit(f"error: the scenarios are {', '.join(by_name)}")
    print(f"Linux {os.uname().release}, {fabric.__file__}, {path_of('fabric')}")
    subprocess.run(["fi_info", "--version"], check=True)
    results = [passes(by_name[name]) for name in names]
    print(f"{sum(results)} of {len(results)} scenarios passed")
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
