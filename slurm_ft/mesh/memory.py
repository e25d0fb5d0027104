"""Memory that outlives a worker, because the host process of its node holds a descriptor of it.

A worker sends a name, with a descriptor to deposit or without one. The reply has what is held under that name.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
from typing import TYPE_CHECKING

from slurm_ft.agent.rank_socket import peer_credentials
from slurm_ft.errors import UsageError
from slurm_ft.mesh.transport.worker_link import link
from slurm_ft.util import secrets

if TYPE_CHECKING:
    from slurm_ft.native import Memory

MAX_NAME_LENGTH = 200
PACKET_BYTES = 4096


def lasting_memory(name: str, size: int) -> Memory:
    """Returns memory on this process's GPU, or else on its host, that keeps its content when the process restarts.

    It lasts until the mesh stops, or the node's job step is restarted or replaced. A process that dies while it writes
    leaves the memory half written: mark such phases in it.

    In a training mesh, replacing one node ends the job steps of its whole replica, and so frees their memory.

    These actors add numbers with a native communicator, and keep the total across a restart:

        import torch
        from slurm_ft import Actor, Allocation, endpoint
        from slurm_ft.mesh import current_mesh, lasting_memory

        class Sum(Actor):
            def __init__(self):
                memory = lasting_memory("total", 8)
                self.total = memory.tensor().view(torch.float64)
                if not memory.imported:  # the first start
                    self.total.zero_()

            @endpoint
            def add(self, value):
                with current_mesh().communicator("gpu") as group:  # in a loop, create it once
                    share = torch.full_like(self.total, value)
                    share.item()  # waits for the GPU, because the communicator has its own stream
                    group.all_reduce(share)
                    group.wait()
                return self.total.add_(share).item()

        with Allocation.local().processes(per_host={"gpu": 2}, preload=("torch",)) as mesh:
            sums = mesh.spawn("sums", Sum)
            print(*sums.add.call(1.0).get().values())  # 2.0 2.0
            mesh.slice(gpu=1).restart().get()
            print(*sums.add.call(1.0).get().values())  # 4.0 4.0

    Args:
        name: Tells the allocations of one process apart.
        size: The size in bytes.

    Returns:
        A `slurm_ft.native.Memory`, whose `imported` is True if it has existed before.

    Raises:
        UsageError: The caller is not a mesh worker, or the name is in use with another size.
        NativeError: There is no native library, or not enough memory.
    """
    from slurm_ft import native  # the host process does not need it

    if len(name) > MAX_NAME_LENGTH:
        raise UsageError(f"the name of the memory has {len(name)} characters", f"use at most {MAX_NAME_LENGTH}")
    key = f"{link().config['local']}/{name}"
    library = native.load()
    device = link().device % library.device_count()
    with contextlib.ExitStack() as stack:
        held_size, held = _exchange(stack, key, size, [])
        if held and held_size != size:
            raise UsageError(f"the memory `{name}` has {held_size} bytes, not {size}", "use another name")
        if held:
            return native.Memory.adopt(library, held[0], size, device)
        memory = native.Memory.create(library, size, device, populate=True)
        exported = memory.export()
        stack.callback(os.close, exported)
        _exchange(stack, key, size, [exported])
        return memory


def _exchange(stack: contextlib.ExitStack, key: str, size: int, deposit: list[int]) -> tuple[int, list[int]]:
    """Returns the size and the descriptor that the host process now holds, if any. `stack` closes it."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect("\0" + link().config["memory_socket"])
        socket.send_fds(connection, [json.dumps([key, size]).encode()], deposit)
        reply, descriptors, _, _ = socket.recv_fds(connection, PACKET_BYTES, 1)
    for descriptor in descriptors:
        stack.callback(os.close, descriptor)
    return int(reply), descriptors


class MemoryHolder:
    """Runs in the event loop of the host process, and serves only processes of the same user."""

    def __init__(self) -> None:
        self.socket_name = f"slurm-ft-mesh-memory-{secrets.token_hex(12)}"
        self._held: dict[str, tuple[int, list[int]]] = {}
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind("\0" + self.socket_name)
        self._listener.listen(128)
        asyncio.get_running_loop().add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        _, uid = peer_credentials(connection)
        if uid == os.getuid():
            asyncio.get_running_loop().add_reader(connection, self._answer, connection)
        else:
            connection.close()

    def _answer(self, connection: socket.socket) -> None:
        asyncio.get_running_loop().remove_reader(connection)
        with connection, contextlib.suppress(OSError, ValueError):  # the worker has died
            request, descriptors, _, _ = socket.recv_fds(connection, PACKET_BYTES, 1)
            key, size = json.loads(request)
            if descriptors:
                self._held[key] = size, descriptors
            size, descriptors = self._held.get(key, (0, []))
            socket.send_fds(connection, [str(size).encode()], descriptors)
