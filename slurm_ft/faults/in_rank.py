"""Faults that a rank injects into itself at its agent's command.

Ranks import this module, so it needs only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from slurm_ft.wire.protocol import RankFault

CHUNK_BYTES = 64 << 20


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


_never = threading.Event()


def _wait(_: Any) -> int:
    _never.wait()
    return 0


_wait_forever = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(_wait)


def abort_communication() -> None:
    """Breaks the connections of each torchft Manager's process group, or else aborts torch's default group."""
    survivors = sys.modules.get("slurm_ft.train.replicas.survivors")
    distributed = sys.modules.get("torch.distributed")
    if survivors is not None and survivors.abort_all():
        return
    if distributed is not None and distributed.is_initialized():
        distributed.distributed_c10d._abort_process_group()
