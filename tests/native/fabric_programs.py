"""What the tests of the fabric do, in processes of their own: libfabric loads whatever drivers a machine has."""

import ctypes
import sys
from collections.abc import Callable

from slurm_ft.native import InvalidUse, NativeError, PeerLost, Unavailable
from slurm_ft.native.fabric import Port, WriteSegment

SIZE = 3 << 20
HERE = "127.0.0.1"


def memory(fill: int) -> ctypes.Array[ctypes.c_ubyte]:
    made = (ctypes.c_ubyte * SIZE)()
    ctypes.memset(made, fill, SIZE)
    return made


def writes_where_it_may_and_nowhere_else(provider: str) -> None:
    source, target, other = memory(1), memory(2), memory(3)
    with Port(provider, HERE) as receiver, Port(receiver.provider, HERE) as donor:
        place = receiver.expose(ctypes.addressof(target), SIZE)
        donor.lend(ctypes.addressof(source), SIZE)
        peer, start = donor.connect(receiver.address), ctypes.addressof(source)
        donor.write(
            peer,
            [WriteSegment(start, 5, place.address, place.key), WriteSegment(start, 7, place.address + 9, place.key)],
            9,
        )
        assert bytes(target[:17]) == bytes([1] * 5 + [2] * 4 + [1] * 7 + [2])
        donor.write(peer, [WriteSegment(start, SIZE, place.address, place.key)], 9)
        assert bytes(target) == bytes(source)
        source = memory(4)
        refuses(InvalidUse, lambda: donor.write(peer, [WriteSegment(8, 5, place.address, place.key)], 9))
        donor.lend(ctypes.addressof(source), SIZE)
        start = ctypes.addressof(source)
        refuses(PeerLost, lambda: donor.write(peer, [WriteSegment(start, 5, place.address, place.key ^ 1)], 9))
        assert 4 not in bytes(target) and bytes(other) == bytes(memory(3))


def writes_nothing_behind_the_end(provider: str) -> None:
    source, target = memory(1), memory(2)
    with Port(provider, HERE) as receiver, Port(receiver.provider, HERE) as donor:
        place = receiver.expose(ctypes.addressof(target), SIZE // 2)
        donor.lend(ctypes.addressof(source), SIZE)
        peer, start = donor.connect(receiver.address), ctypes.addressof(source)
        behind = place.address + SIZE // 2
        refuses(PeerLost, lambda: donor.write(peer, [WriteSegment(start, 5, behind, place.key)], 9))
        assert bytes(target) == bytes(memory(2))


def writes_nothing_when_closed(provider: str) -> None:
    source, target = memory(1), memory(2)
    with Port(provider, HERE) as donor:
        donor.lend(ctypes.addressof(source), SIZE)
        with Port(donor.provider, HERE) as receiver:
            place = receiver.expose(ctypes.addressof(target), SIZE)
            peer = donor.connect(receiver.address)
        piece = WriteSegment(ctypes.addressof(source), 5, place.address, place.key)
        refuses(NativeError, lambda: donor.write(peer, [piece], 1))
        assert bytes(target) == bytes(memory(2))
    refuses(InvalidUse, lambda: donor.write(peer, [piece], 1))


def has_no_such_provider(provider: str) -> None:
    refuses(Unavailable, lambda: Port(provider, HERE))


def refuses(kind: type[NativeError], call: Callable[[], object]) -> None:
    try:
        call()
    except kind as error:
        print(error.message)
    else:
        raise AssertionError("it went through")


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2])
