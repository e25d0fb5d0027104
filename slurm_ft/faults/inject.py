"""The agent's part of fault injection: faults in its ranks, in itself and in its node."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Callable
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
) -> str | None:
    """Injects a fault into a rank or this node. Returns why that is not possible, or None on success.

    `send_signal` signals a rank, and `send` sends it a command. Both return whether they reached the rank.
    """
    try:
        fault, code = parse_fault(kind)
    except UsageError:
        return f"`{kind}` is not a known fault kind"
    if fault.target is Target.HOST:
        duration = fault.lasts if seconds is None else seconds
        _schedule_node_fault(fault.name, duration or 0.0)
        return None
    if fault.name in SIGNALS:
        was_reached = send_signal(SIGNALS[fault.name], rank)
        return None if was_reached else f"rank {rank} is not running"
    if fault.name == "oom" and not memory_limit():
        return "the ranks' cgroup has no memory limit: the whole node would run out of memory"
    if not send(rank, _command_for(fault.name, code)):
        return f"rank {rank} is not a Python process that slurm-ft instruments; use kill, term or segv"
    return None


def _command_for(name: str, exit_code: int) -> RankFault:
    if name == "exit":
        return {"type": "exit", "code": exit_code}
    return {"type": cast(InProcessFault, name)}


def _schedule_node_fault(name: str, seconds: float) -> None:
    """Kills this process, or freezes it and its descendants. With 0 `seconds`, they stay frozen."""
    loop = asyncio.get_running_loop()
    if name == "agent":
        loop.call_later(NODE_FAULT_DELAY, os.kill, os.getpid(), signal.SIGKILL)
    else:
        loop.call_later(NODE_FAULT_DELAY, _freeze_all, seconds)


def _freeze_all(seconds: float) -> None:
    subprocess.Popen(freeze_argv(seconds, [os.getpid(), *descendants(os.getpid())]), start_new_session=True)
