"""Host memory outlives its process, and misuse raises exceptions."""

import errno
import gc
import os
import signal
import socket
import subprocess
import sys

import pytest

from slurm_ft.native import InvalidUse, Library, Memory, OutOfMemory, Unsupported, dma_buf
from slurm_ft.native.errors import Status
from slurm_ft.util.syscalls import memfd_create
from tests.gpus.native import toolchain

MIB = 1 << 20


def open_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


def test_writes_are_visible_in_another_mapping(host: Library) -> None:
    with Memory.create(host, 3 * MIB) as memory:
        memory.write(b"state of step 7", offset=MIB)
        fd = memory.export()
        with Memory.adopt(host, fd, 3 * MIB) as other:
            os.close(fd)
            assert other.imported and not memory.imported
            assert other.read(15, offset=MIB) == b"state of step 7"
            other.write(b"8", offset=MIB + 14)
        assert memory.read(15, offset=MIB) == b"state of step 8"


def test_size_is_rounded_to_the_granularity(host: Library) -> None:
    with Memory.create(host, 5000) as memory:
        assert (memory.bytes, memory.reserved % 4096, memory.device) == (5000, 0, 0)
        assert memory.reserved >= 5000
        assert memory.read() == bytes(5000)


MAKER = """
import os, signal, socket, sys
from slurm_ft.native import Memory, load
channel = socket.socket(fileno=int(sys.argv[1]))
memory = Memory.create(load("host"), 1 << 20)
memory.write(bytes(range(256)) * 4096)
socket.send_fds(channel, [b"x"], [memory.export()])
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_memory_outlives_a_killed_process(host: Library) -> None:
    """The test acts as the keeper: it holds a descriptor after the allocating process is killed by SIGKILL."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        environ = {**os.environ, "PYTHONPATH": str(toolchain.ROOT), "SLURM_FT_NATIVE_LIB": str(host.path.parent)}
        command = [sys.executable, "-c", MAKER, str(theirs.fileno())]
        with subprocess.Popen(command, env=environ, pass_fds=[theirs.fileno()]) as maker:
            ours.settimeout(60)
            _, fds, _, _ = socket.recv_fds(ours, 1, 1)
            assert maker.wait(60) == -signal.SIGKILL
    with Memory.adopt(host, fds[0], MIB) as memory:
        os.close(fds[0])
        assert memory.read() == bytes(range(256)) * 4096


def test_a_view_is_a_buffer_and_stays_valid_after_close(host: Library) -> None:
    memory = Memory.create(host, 4096)
    view = memory.view()
    view[:5] = b"hello"
    assert memory.read(5) == b"hello"
    memory.close()
    assert view[:5] == b"hello"
    view.close()


def test_memory_can_back_a_tensor(host: Library) -> None:
    torch = pytest.importorskip("torch")
    with Memory.create(host, 4096) as memory:
        tensor = torch.frombuffer(memory.view(), dtype=torch.float32)
        tensor.fill_(1.5)
        assert memory.read(4) == b"\x00\x00\xc0\x3f"


def test_flag_writes_32_bits(host: Library) -> None:
    with Memory.create(host, 4096) as memory:
        memory.flag(0xDEADBEEF, offset=8)
        assert memory.read(4, offset=8) == 0xDEADBEEF.to_bytes(4, sys.byteorder)
        for value, offset in [(1, 6), (1, 4096), (-1, 0), (1 << 32, 0)]:
            with pytest.raises(InvalidUse):
                memory.flag(value, offset=offset)


def test_use_after_close_and_a_second_close_are_errors(host: Library) -> None:
    memory = Memory.create(host, 4096)
    memory.close()
    uses = (memory.close, memory.export, memory.view, memory.read, lambda: memory.write(b"x"), lambda: memory.flag(1))
    for use in (*uses, lambda: memory.region("float32"), memory.dma_buf):
        with pytest.raises(InvalidUse, match="is already closed") as caught:
            use()
        assert caught.value.status is Status.BAD_HANDLE


def test_close_inside_a_with_block_is_allowed(host: Library) -> None:
    with Memory.create(host, 4096) as memory:
        memory.close()


@pytest.mark.parametrize("size", [0, -1, 1 << 62, 1 << 70])
def test_invalid_size_is_rejected(host: Library, size: int) -> None:
    with pytest.raises(InvalidUse):
        Memory.create(host, size)


def test_out_of_range_access_is_rejected(host: Library) -> None:
    with Memory.create(host, 100) as memory:
        for offset, size in [(0, 101), (100, 1), (1 << 62, 1), (101, 0), (-1, 1)]:
            with pytest.raises(InvalidUse):
                memory.read(size, offset=offset)
        with pytest.raises(InvalidUse):
            memory.write(bytes(101))
        with pytest.raises(InvalidUse):
            memory.region("float32", offset=2)
        with pytest.raises(InvalidUse):
            memory.region("float32", count=26)
        assert memory.read(0, offset=100) == b""


def test_unknown_device_is_rejected(host: Library) -> None:
    with pytest.raises(InvalidUse, match="device 1 is out of range for 1"):
        Memory.create(host, 4096, device=1)


def test_foreign_descriptor_is_rejected(host: Library) -> None:
    with open(os.devnull, "rb") as nothing, pytest.raises(InvalidUse):
        Memory.adopt(host, nothing.fileno(), 4096)
    unsealed = memfd_create("other")
    os.ftruncate(unsealed, 4096)
    with pytest.raises(InvalidUse, match="not a slurm-ft allocation"):
        Memory.adopt(host, unsealed, 4096)
    os.close(unsealed)
    with pytest.raises(InvalidUse):
        Memory.adopt(host, unsealed, 4096)


def test_more_than_was_exported_cannot_be_adopted(host: Library) -> None:
    with Memory.create(host, 4096) as memory:
        fd = memory.export()
        with pytest.raises(InvalidUse, match="has 4096 bytes, 4097 were requested"):
            Memory.adopt(host, fd, 4097)
        os.close(fd)


def test_exported_memory_cannot_be_truncated(host: Library) -> None:
    with Memory.create(host, 4096) as memory:
        fd = memory.export()
        with pytest.raises(OSError) as caught:
            os.ftruncate(fd, 0)
        assert caught.value.errno == errno.EPERM
        os.close(fd)


def test_out_of_memory_raises(host: Library) -> None:
    with pytest.raises(OutOfMemory):
        Memory.create(host, 1 << 47, populate=True)


def test_descriptors_are_released(host: Library) -> None:
    before = open_descriptors()
    for _ in range(20):
        with Memory.create(host, 4096, populate=True) as memory:
            fd = memory.export()
            Memory.adopt(host, fd, 4096).close()
            os.close(fd)
    forgotten = Memory.create(host, 4096)
    del forgotten
    gc.collect()
    assert open_descriptors() == before


def test_an_exported_descriptor_is_not_inherited(host: Library) -> None:
    with Memory.create(host, 4096) as memory:
        fd = memory.export()
        assert not os.get_inheritable(fd)
        os.close(fd)


def test_host_memory_has_no_dma_buf(host: Library) -> None:
    with Memory.create(host, 4096) as memory:
        with pytest.raises(Unsupported, match="dma-buf"):
            memory.dma_buf()
        with pytest.raises(Unsupported):
            dma_buf(host, memory.address, 1)
