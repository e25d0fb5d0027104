"""The agent's part of fault injection: faults in its ranks, in itself and in its node."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Callable
from functools import partial
from typing import cast

from slurm_ft.errors import UsageError
from slurm_ft.faults.freeze import descendants, freeze_argv
from slurm_ft.faults.kinds import Target, parse_fault
from slurm_ft.oom import memory_limit
from slurm_ft.protocol import InProcessFault, RankFault

AFTER_THE_ANSWER = 0.3
"""Seconds in which the answer leaves this host before the host does."""
SIGNALS = {"kill": signal.SIGKILL, "term": signal.SIGTERM, "segv": signal.SIGSEGV, "stop": signal.SIGSTOP}


def inject(
    kind: str,
    rank: int,
    seconds: float | None,
    send_signal: Callable[[int, int], bool],
    send: Callable[[int, RankFault], bool],
) -> str:
    """Strike a rank or this host; gives what stands against it, or ''. `send_signal` sends a signal to a rank, and
    `send` a packet; both say whether they have reached it."""
    try:
        fault, number = parse_fault(kind)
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
    if send(
        rank, {"type": "exit", "code": number} if fault.name == "exit" else {"type": cast(InProcessFault, fault.name)}
    ):
        return ""
    return f"rank {rank} is no observed Python program; use kill, term or segv"


def _freeze_all(seconds: float) -> None:
    subprocess.Popen(freeze_argv(seconds, [os.getpid(), *descendants(os.getpid())]), start_new_session=True)
