"""Carries out faults on purpose: what an agent does to a rank of its own, or to itself and its host; and what a rank
does from within when its agent says so. As a program, `python -I -S inject.py SECONDS PID...`, it freezes these
processes and, if SECONDS is not 0, thaws them after that.

To their peers and to the controller a host whose processes are all stopped looks like one whose network is cut: nothing
is answered, and no connection is reset. Loaded by its path, also in ranks: with the standard library alone.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

# --- by the agent --------------------------------------------------------------------------------------------------


AFTER_THE_ANSWER = 0.3
"""Seconds in which the answer leaves this host before the host does."""
SIGNALS = {"kill": signal.SIGKILL, "term": signal.SIGTERM, "segv": signal.SIGSEGV, "stop": signal.SIGSTOP}


def inject(
    kind: str,
    rank: int,
    seconds: float | None,
    send_signal: Callable[[int, int], bool],
    send: Callable[[int, dict[str, Any]], bool],
) -> str:
    """Strike a rank or this host; gives what stands against it, or ''. `send_signal` sends a signal to a rank, and
    `send` a packet; both say whether they have reached it."""
    import asyncio

    from slurm_ft.errors import UsageError
    from slurm_ft.faults import Target, parse
    from slurm_ft.oom import memory_limit

    try:
        fault, number = parse(kind)
    except UsageError:
        return f"the kind `{kind}` is unknown"
    if fault.target is Target.HOST:
        lasts = (fault.lasts if seconds is None else seconds) or 0.0
        strike = partial(os.kill, os.getpid(), signal.SIGKILL) if fault.name == "agent" else partial(_freeze_all, lasts)
        asyncio.get_running_loop().call_later(AFTER_THE_ANSWER, strike)
        return ""
    if fault.name in SIGNALS:
        return "" if send_signal(SIGNALS[fault.name], rank) else f"rank {rank} is not running"
    if fault.name == "oom" and not memory_limit():
        return "the ranks' cgroup has no memory limit: the whole host would run out of memory"
    if send(rank, {"type": "exit", "code": number} if fault.name == "exit" else {"type": fault.name}):
        return ""
    return f"rank {rank} is no observed Python program; use kill, term or segv"


def _freeze_all(seconds: float) -> None:
    subprocess.Popen(freeze_argv(seconds, [os.getpid(), *descendants(os.getpid())]), start_new_session=True)


def freeze_argv(seconds: float, pids: Iterable[int]) -> list[str]:
    return [sys.executable, "-I", "-S", __file__, str(seconds), *map(str, pids)]


def descendants(pid: int, proc: Path = Path("/proc")) -> list[int]:
    """The processes below one, parents first."""
    found: list[int] = []
    for task in (proc / str(pid) / "task").glob("*/children"):
        try:
            children = [int(word) for word in task.read_text().split()]
        except OSError:  # it has ended
            continue
        for child in children:
            found += [child, *descendants(child, proc)]
    return found


# --- within the rank -----------------------------------------------------------------------------------------------


PIECE = 64 << 20


def carry_out(command: dict[str, Any]) -> None:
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


# --- a frozen host -------------------------------------------------------------------------------------------------


def main(seconds: float, pids: list[int]) -> None:
    sys.path.append(str(Path(__file__).parents[2]))  # started with -I -S
    from slurm_ft.syscalls import ProcessHandle

    handles = []  # a PID may be reused before the thaw
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            handles.append(ProcessHandle(pid))
    for handle in handles:
        handle.send_signal(signal.SIGSTOP)
    if seconds:
        time.sleep(seconds)
        for handle in handles:
            handle.send_signal(signal.SIGCONT)


if __name__ == "__main__":
    main(float(sys.argv[1]), [int(word) for word in sys.argv[2:]])
