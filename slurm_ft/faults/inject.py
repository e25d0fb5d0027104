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
from slurm_ft.faults.freeze import freeze_argv
from slurm_ft.faults.kinds import Target, parse_fault
from slurm_ft.node.oom import memory_limit
from slurm_ft.util.procfs import descendants
from slurm_ft.wire.protocol import InProcessFault, RankFault

NODE_FAULT_DELAY = 0.3
"""Seconds to delay a node fault, so that the agent's response reaches the controller first."""
SIGNALS = {"kill": signal.SIGKILL, "term": signal.SIGTERM, "segv": signal.SIGSEGV, "stop": signal.SIGSTOP}


def inject(
    kind: str,
    rank: int,
    seconds: float | None,
    send_signal: Callable[[int, int], bool],
    send: Callable[[int, RankFault], bool],
) -> str:
    """Injects a fault into a rank or this node. Returns an error message, or '' on success.

    `send_signal` signals a rank, and `send` sends it a command. Both return whether they reached the rank.
    """
    try:
        fault, code = parse_fault(kind)
    except UsageError:
        return f"`{kind}` is not a known fault kind"
    if fault.target is Target.HOST:
        duration = (fault.lasts if seconds is None else seconds) or 0.0
        action = (
            partial(os.kill, os.getpid(), signal.SIGKILL) if fault.name == "agent" else partial(_freeze_all, duration)
        )
        asyncio.get_running_loop().call_later(NODE_FAULT_DELAY, action)
        return ""
    if fault.name in SIGNALS:
        return "" if send_signal(SIGNALS[fault.name], rank) else f"rank {rank} is not running"
    if fault.name == "oom" and not memory_limit():
        return "the ranks' cgroup has no memory limit: the whole node would run out of memory"
    if send(
        rank, {"type": "exit", "code": code} if fault.name == "exit" else {"type": cast(InProcessFault, fault.name)}
    ):
        return ""
    return f"rank {rank} is not a Python process that slurm-ft instruments; use kill, term or segv"


def _freeze_all(seconds: float) -> None:
    subprocess.Popen(freeze_argv(seconds, [os.getpid(), *descendants(os.getpid())]), start_new_session=True)
