"""Executes the controller's command to inject a fault. The faults themselves are in faults/inject.py."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from slurm_ft.agent.attempt import Attempt
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Ranks
from slurm_ft.core.timeouts import PERMANENT
from slurm_ft.faults.inject import inject
from slurm_ft.wire.protocol import Inject, Report

FORK_POLL_INTERVAL = 0.05


async def inject_fault(
    command: Inject, ranks: Ranks, socket: RankSocket, current_attempt: Callable[[], Attempt]
) -> Report:
    """Injects a fault, and returns the report that says whether that has worked."""
    if command["kind"] == "link":
        current_attempt().take_link_down(command.get("seconds") or PERMANENT)
        return _report(command)
    rank = command["rank"]
    while True:
        error = inject(command["kind"], rank, command.get("seconds"), ranks.signal, socket.send)
        if not error:
            current_attempt().exits.injected.add(rank)
            return _report(command)
        awaits_fork = rank in ranks.numbers and rank not in ranks.pids
        if not awaits_fork:
            return _report(command, error)
        await asyncio.sleep(FORK_POLL_INTERVAL)  # the zygote is still importing


def _report(command: Inject, error: str = "") -> Report:
    return {
        "type": "injected",
        "error": error,
        "id": command["id"],
        "rank": command["rank"],
        "kind": command["kind"],
        "seconds": command.get("seconds"),
    }
