"""Finds out where a node's ranks are, before those of a hung attempt are stopped."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

from slurm_ft.agent import stacks
from slurm_ft.agent.exit_reports import POSTMORTEM_TIMEOUT
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Ranks
from slurm_ft.core.hang_verdict import RankRecords
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW
from slurm_ft.train.runtime.flight_records import COLLECT_TIMEOUT
from slurm_ft.train.runtime.progress import STACKS_SIGNAL
from slurm_ft.util import procfs
from slurm_ft.util.aio import wait_for
from slurm_ft.util.io_thread import IOThread
from slurm_ft.wire.protocol import Positions
from slurm_ft.wire.rank_packets import FlightRecords

STACK_DUMP_WAIT = 0.5
"""Seconds that ranks get to dump their stacks. The signal handler runs immediately, even while the GIL is held."""
POLL_INTERVAL = 0.05


def can_answer(pid: int | None) -> bool:
    """Returns whether a process with slurm-ft's hooks runs. A frozen one would only answer once it is woken up."""
    stat = procfs.live_stat(pid) if pid else None
    return stat is not None and not stat.is_stopped


class PositionReport:
    """Gathers the flight records and the stacks of one attempt's ranks.

    The controller gives the agent `agent_timeout` beyond `kill_grace` to stop the ranks, and otherwise starts a new job
    step. So the wait for the records takes at most a third of that.
    """

    def __init__(self, attempt: int, socket: RankSocket, agent_timeout: float) -> None:
        self._attempt = attempt
        self._socket = socket
        self._timeout = min(COLLECT_TIMEOUT, agent_timeout / 3)
        self._records: dict[int, RankRecords] = {}
        self._complete: set[int] = set()  # the ranks that have also written their dumps

    def on_records(self, rank: int, packet: FlightRecords) -> None:
        self._records[rank] = packet["records"]
        if packet["complete"]:
            self._complete.add(rank)

    async def gather(self, ranks: Ranks, step_of: Callable[[int], int | None], files: IOThread) -> Positions:
        """Has all ranks write their records and stacks, and returns the report for the controller."""
        logs = ranks.log_by_rank
        for log in logs.values():
            log.add(STACKS_FOLLOW)  # tells the dumps from the program's own output
        logs_by_pid = {pid: logs[rank] for rank, pid in ranks.pids.items()}
        # The records come first, because the signal wakes a frozen rank, which then releases the others.
        await asyncio.gather(self._request_records(), stacks.dump_stacks(logs_by_pid))
        for rank in self._socket.ranks():  # the signal would kill a program that runs without the bootstrap
            ranks.interrupt(STACKS_SIGNAL, rank)
        await asyncio.sleep(STACK_DUMP_WAIT)

        async def read_dumps() -> dict[int, str]:
            await wait_for(ranks.logs.flush(), POSTMORTEM_TIMEOUT)
            paths = {rank: log.path for rank, log in logs.items()}
            return await wait_for(files.do(partial(stacks.read_dumps, paths)), POSTMORTEM_TIMEOUT)

        dumps: dict[int, str] = {}
        workers: list[tuple[int, str]] = []
        with contextlib.suppress(TimeoutError):
            dumps = await read_dumps()
            loading = {rank: pid for rank, pid in ranks.pids.items() if stacks.waits_for_data(dumps.get(rank, ""))}
            if loading:
                await asyncio.gather(*(stacks.dump_workers(pid, logs[rank]) for rank, pid in loading.items()))
                dumps = await read_dumps()
                workers = [(rank, stacks.describe_workers(dumps[rank])) for rank in loading]
        return {
            "type": "positions",
            "attempt": self._attempt,
            "ranks": [(rank, step_of(rank), *stacks.place_in(dumps.get(rank, ""))) for rank in logs],
            "records": list(self._records.items()),
            "workers": workers,
        }

    async def _request_records(self) -> None:
        """Asks the ranks for their records, except those that have handed them over when a collective timed out."""
        for rank in self._reachable() - self._records.keys():
            self._socket.send(rank, {"type": "dump_flight_records"})
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timeout):
                while self._reachable() - self._complete:
                    await asyncio.sleep(POLL_INTERVAL)

    def _reachable(self) -> set[int]:
        return {rank for rank in self._socket.ranks() if can_answer(self._socket.attached_pid(rank))}
