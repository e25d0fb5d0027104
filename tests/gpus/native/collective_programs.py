"""Collective scenarios. Each runs in a subprocess and either fails or prints its result."""

import array
import os
import sys
import threading
import weakref
from collections.abc import Callable

from slurm_ft.native import (
    Aborted,
    Communicator,
    Feature,
    InvalidUse,
    Library,
    Memory,
    NativeError,
    TimedOut,
    Unsupported,
    load,
    unique_id,
)


def raises(kind: type[NativeError], call: Callable[[], object], message: str = "") -> None:
    try:
        call()
    except kind as error:
        assert message in error.message, error.message
        return
    raise AssertionError(f"no {kind.__name__}")


def single_rank(library: Library) -> Communicator:
    comm = Communicator.create(library, unique_id(library), 0, 1)
    comm.wait(60)
    return comm


def pair(library: Library) -> tuple[Communicator, Communicator]:
    group = unique_id(library)
    one = Communicator.create(library, group, 0, 2)
    two = Communicator.create(library, group, 1, 2, device=1)
    one.wait(60)
    two.wait(60)
    return one, two


def stuck_operation(library: Library) -> None:
    """A peer never joins the collective: the wait times out, then another thread aborts a second wait."""
    one, two = pair(library)
    data = bytearray(64)
    one.all_reduce(data)
    raises(TimedOut, lambda: one.wait(0.02))
    assert not one.ready()
    threading.Timer(0.01, one.abort).start()
    raises(Aborted, lambda: one.wait(30))
    raises(Aborted, lambda: one.all_reduce(data))
    one.close()
    two.close(0)
    print("fine")


def stuck_set_up(library: Library) -> None:
    comm = Communicator.create(library, unique_id(library), 1, 2)
    raises(InvalidUse, lambda: comm.all_reduce(bytearray(4)), "still being set up")
    raises(TimedOut, lambda: comm.wait(0.02))
    comm.abort()
    raises(Aborted, comm.wait)
    comm.close()
    print("fine")


def wrong_calls(library: Library) -> None:
    with single_rank(library) as comm:
        raises(InvalidUse, lambda: comm.shrink([0]))
        raises(InvalidUse, lambda: comm.broadcast(bytearray(4), root=1))
        child = comm.split(-1)
        assert child is None
    raises(InvalidUse, comm.ready, "already closed")
    raises(InvalidUse, comm.close, "already closed")
    raises(InvalidUse, lambda: Communicator.create(library, unique_id(library), 0, 1, device=library.device_count()))
    print("fine")


def several_streams(library: Library) -> None:
    """Runs collectives on device memory with an explicit stream argument."""
    with Memory.create(library, 4096) as memory, single_rank(library) as comm:
        memory.write(b"\x01\x00\x00\x00" * 1024)
        comm.all_reduce(memory.region("int32"), stream=0)
        comm.broadcast(memory.region("int32", offset=8, count=4))
        comm.wait()
        assert memory.read(4) == b"\x01\x00\x00\x00"
    print("fine")


def end_hang() -> None:
    os.unlink(os.environ["FAKE_NCCL_HANG_FILE"])


def abort_hangs(library: Library) -> None:
    comm = single_rank(library)
    raises(TimedOut, lambda: comm.abort(0.05), "this process must exit")
    end_hang()
    comm.abort(60)
    print("fine")


def close_hangs(library: Library) -> None:
    single_rank(library).close(0.05)
    end_hang()
    print("fine")


def set_up_hangs(library: Library) -> None:
    """The call hangs before it has stored a handle that could be aborted."""
    comm = Communicator.create(library, unique_id(library), 0, 1)
    raises(TimedOut, lambda: comm.wait(0.05))
    comm.abort(0.05)
    raises(Aborted, comm.wait)
    comm.close(0.05)
    end_hang()
    print("fine")


def buffers_outlive_close(library: Library) -> None:
    """Neither a buffer nor device memory goes away while the kernels of a closed communicator run."""
    one, _two = pair(library)
    memory = Memory.create(library, 4)
    data = array.array("i", [1])
    released = threading.Event()
    weakref.finalize(data, released.set)
    one.all_reduce(data, memory.region("int32"))
    del data
    one.close(0)
    unmapping = threading.Thread(target=memory.close)
    unmapping.start()
    assert not released.wait(0.1)
    assert unmapping.is_alive()
    end_hang()
    assert released.wait(60)
    print("fine")


def life_cycle(library: Library) -> None:
    try:
        comm = Communicator.create(library, unique_id(library), 0, 1)
        comm.wait()
        comm.all_reduce(bytearray(4))
        comm.wait()
        comm.close()
        print("fine")
    except NativeError as error:
        assert "nccl" in error.message or "destroy" in error.message, error.message
        print(type(error).__name__)


def old_library(library: Library) -> None:
    assert Feature.COLLECTIVES in library.features
    assert not library.features & (Feature.SPLIT | Feature.SHRINK)
    one, two = pair(library)
    with one, two:
        raises(Unsupported, lambda: one.split(0), "ncclCommSplit")
        raises(Unsupported, lambda: one.shrink([1]), "ncclCommShrink")
        one.all_reduce(bytearray(4))
        two.all_reduce(bytearray(4))
        one.wait()
        two.wait()
    print("fine")


def no_library(library: Library) -> None:
    if Feature.COLLECTIVES in library.features:
        print("there is one")
        return
    assert any(line.startswith("collectives: absent: lib") for line in library.describe()), library.describe()
    raises(Unsupported, lambda: unique_id(library), "no collectives")
    with Memory.create(library, 4096) as memory:
        memory.write(b"x")
    print("fine")


if __name__ == "__main__":
    globals()[sys.argv[2]](load(sys.argv[1]))
