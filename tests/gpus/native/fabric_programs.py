"""libfabric scenarios. They run in subprocesses, because libfabric loads every driver on the machine."""

import ctypes
import os
import sys
import weakref
from collections.abc import Callable
from pathlib import Path

from slurm_ft.native import InvalidUse, NativeError, PeerLost, TimedOut, Unavailable, fabric
from slurm_ft.native.fabric import Port, WriteSegment

SIZE = 3 << 20
LOOPBACK = "127.0.0.1"


def memory(fill: int) -> ctypes.Array[ctypes.c_ubyte]:
    buffer = (ctypes.c_ubyte * SIZE)()
    ctypes.memset(buffer, fill, SIZE)
    return buffer


def writes_where_it_may_and_nowhere_else(provider: str) -> None:
    source = memory(1)
    target = memory(2)
    other = memory(3)
    with Port(provider, LOOPBACK) as receiver, Port(receiver.provider, LOOPBACK) as donor:
        remote = receiver.expose(ctypes.addressof(target), SIZE)
        donor.lend(ctypes.addressof(source), SIZE)
        peer = donor.connect(receiver.address)
        start = ctypes.addressof(source)
        donor.write(
            peer,
            [
                WriteSegment(start, 5, remote.address, remote.key),
                WriteSegment(start, 7, remote.address + 9, remote.key),
            ],
            9,
        )
        assert bytes(target[:17]) == bytes([1] * 5 + [2] * 4 + [1] * 7 + [2])
        donor.write(peer, [WriteSegment(start, SIZE, remote.address, remote.key)], 9)
        assert bytes(target) == bytes(source)
        source = memory(4)
        assert_raises(InvalidUse, lambda: donor.write(peer, [WriteSegment(8, 5, remote.address, remote.key)], 9))
        donor.lend(ctypes.addressof(source), SIZE)
        start = ctypes.addressof(source)
        assert_raises(PeerLost, lambda: donor.write(peer, [WriteSegment(start, 5, remote.address, remote.key ^ 1)], 9))
        assert 4 not in bytes(target) and bytes(other) == bytes(memory(3))


def writes_nothing_behind_the_end(provider: str) -> None:
    source = memory(1)
    target = memory(2)
    with Port(provider, LOOPBACK) as receiver, Port(receiver.provider, LOOPBACK) as donor:
        remote = receiver.expose(ctypes.addressof(target), SIZE // 2)
        donor.lend(ctypes.addressof(source), SIZE)
        peer = donor.connect(receiver.address)
        start = ctypes.addressof(source)
        past_end = remote.address + SIZE // 2
        assert_raises(PeerLost, lambda: donor.write(peer, [WriteSegment(start, 5, past_end, remote.key)], 9))
        assert bytes(target) == bytes(memory(2))


def writes_nothing_when_closed(provider: str) -> None:
    source = memory(1)
    target = memory(2)
    with Port(provider, LOOPBACK) as donor:
        donor.lend(ctypes.addressof(source), SIZE)
        with Port(donor.provider, LOOPBACK) as receiver:
            remote = receiver.expose(ctypes.addressof(target), SIZE)
            peer = donor.connect(receiver.address)
        segment = WriteSegment(ctypes.addressof(source), 5, remote.address, remote.key)
        assert_raises(NativeError, lambda: donor.write(peer, [segment], 1))
        assert bytes(target) == bytes(memory(2))
    assert_raises(InvalidUse, lambda: donor.write(peer, [segment], 1))


def has_no_such_provider(provider: str) -> None:
    assert_raises(Unavailable, lambda: Port(provider, LOOPBACK))


def prefers_a_card(provider):
    """The tcp provider treats each interface as a card. Binding to 127.0.0.2 shows that no card was chosen."""
    for cards, chosen in ((["mlx5_9"], False), (["mlx5_9", "lo"], True)):
        with Port(provider, "127.0.0.2", cards=cards) as port:
            assert (bytes([127, 0, 0, 2]) not in port.address) == chosen, port.address


def describes_its_choice(source: str) -> None:
    node, *cards = source.split()
    with Port(node=node, cards=cards) as port:
        print(port.address.decode())


def cannot_register_gpu_memory(provider: str) -> None:
    assert_raises(Unavailable, lambda: Port(provider, gpu=True))


def closes(seconds: str) -> None:
    fabric.CLOSE_SECONDS = float(seconds)
    target = memory(1)
    reference = weakref.ref(target)
    try:
        with Port() as port:
            port.owners.append(target)
            port.expose(ctypes.addressof(target), SIZE)
    except TimedOut:
        print("abandoned")
    del port, target
    print("freed" if reference() is None else "kept")


def shows_the_cache_size(cards: str) -> None:
    fabric.VERBS_CARDS = Path(cards)
    with Port():
        print(os.environ.get("FI_MR_CACHE_MAX_COUNT", "unset"))


def assert_raises(kind: type[NativeError], call: Callable[[], object]) -> None:
    try:
        call()
    except kind as error:
        print(error.message)
    else:
        raise AssertionError("the call did not raise")


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2])
