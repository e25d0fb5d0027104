"""Faults that a rank injects into itself at its agent's command.

Ranks import this module, so it needs only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
from typing import TYPE_CHECKING, Any

from slurm_ft.faults import link

if TYPE_CHECKING:
    from slurm_ft.wire.protocol import RankFault

CHUNK_BYTES = 64 << 20
ABORT_TIMEOUT = 10.0


def execute(command: RankFault) -> None:
    """Executes a fault command. Runs in the thread that receives the agent's messages."""
    kind = command.get("type")
    if kind == "exit":
        os._exit(int(command["code"]))
    elif kind == "hang":  # blocks the main thread between two bytecodes; other threads keep running
        ctypes.pythonapi.Py_AddPendingCall(_wait_forever, None)
    elif kind == "gil-deadlock":  # PyDLL calls hold the GIL, like a stuck C extension
        libc = ctypes.PyDLL(None)
        while True:
            libc.pause()
    elif kind == "oom":
        chunks = []
        while True:
            chunks.append(bytearray(b"x") * CHUNK_BYTES)  # writing makes the pages resident
    elif kind == "comm-abort":
        abort_communication()
    elif kind == "replica-abort":
        _abort_replica()
    elif kind == "link":
        link.take_down(command["seconds"])
        _abort_between_replicas()


_never = threading.Event()


def _wait(_: Any) -> int:
    _never.wait()
    return 0


_wait_forever = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(_wait)


def abort_communication() -> None:
    """Breaks the connections of each torchft Manager's process group, or else aborts torch's default group."""
    if not _abort_between_replicas():
        _abort_within_replica()


def _abort_replica() -> None:
    """Aborts torch's process groups, and ends the rank as an NCCL error in one of them would.

    The training thread is held first. An aborted collective leaves garbage, which must not reach the other replicas.
    """
    ctypes.pythonapi.Py_AddPendingCall(_wait_forever, None)

    def abort() -> None:
        _abort_between_replicas()
        _abort_within_replica()

    aborting = threading.Thread(target=abort, daemon=True)
    aborting.start()
    aborting.join(ABORT_TIMEOUT)
    try:
        os.write(2, b"slurm-ft: the communicators of this rank were aborted (injected); it ends\n")
    finally:
        os._exit(1)


def _abort_between_replicas() -> bool:
    """Returns whether the rank has a torchft Manager."""
    survivors = sys.modules.get("slurm_ft.train.replicas.survivors")
    return survivors is not None and bool(survivors.abort_all())


def _abort_within_replica() -> None:
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_initialized():
        distributed.distributed_c10d._abort_process_group()
