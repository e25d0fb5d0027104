"""Faults that a rank injects into itself at its agent's command.

Ranks load this file by path, because their Python may not have slurm-ft. Use only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from slurm_ft.protocol import RankFault

PIECE = 64 << 20


def execute(command: RankFault) -> None:
    """What the agent has sent. Called in the thread that listens to the agent."""
    kind = command.get("type")
    if kind == "exit":
        os._exit(int(command["code"]))
    elif kind == "hang":  # the main thread, between two of its bytecodes, while all other threads run on
        ctypes.pythonapi.Py_AddPendingCall(_wait_for_ever, None)
    elif kind == "gil-deadlock":  # as in an extension: a PyDLL's functions hold Python's lock
        libc = ctypes.PyDLL(None)
        while True:
            libc.pause()
    elif kind == "oom":
        kept = []
        while True:
            kept.append(bytearray(b"x") * PIECE)  # which touches it
    elif kind == "comm-abort":
        _abort_communication()


_never = threading.Event()


def _wait(_: Any) -> int:
    _never.wait()
    return 0


_wait_for_ever = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(_wait)


def _abort_communication() -> None:
    """Break the connections of each torchft Manager's group, or abort torch's default group where there is none."""
    survivors = sys.modules.get("slurm_ft.train.survivors")
    distributed = sys.modules.get("torch.distributed")
    if survivors is not None and survivors.abort_all():
        return
    if distributed is not None and distributed.is_initialized():
        distributed.distributed_c10d._abort_process_group()
