"""Finds out where a node's ranks are, before those of a hung attempt are stopped."""

from __future__ import annotations

import asyncio
import contextlib
import time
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
        self._timed_out: set[int] = set()  # the ranks that have handed them over unasked, and are about to fail
        self._deadline: float | None = None  # for the records; None until they are requested
        self.follows_timeout = False

    def collect_after_timeout(self) -> None:
        """Asks for the records at once. `gather` follows when the attempt has failed."""
        self.follows_timeout = True
        self._request_records()

    def on_records(self, rank: int, packet: FlightRecords) -> None:
        # A rank that has entered the collective late can also time out. Its earlier records show the cause.
        is_outdated = self._deadline is not None and time.monotonic() > self._deadline
        if packet["timed_out"]:
            self._timed_out.add(rank)
        if is_outdated and rank in self._complete:
            return
        self._records[rank] = packet["records"]
        if packet["complete"]:
            self._complete.add(rank)
        else:
            self._complete.discard(rank)

    async def gather(
        self, hangs: bool, ranks: Ranks, step_of: Callable[[int], int | None], files: IOThread
    ) -> Positions:
        """Has the ranks write their records and stacks, and returns the report for the controller.

        `hangs` is False after a timeout. The ranks that have timed out then write no stacks, because the end of their
        logs must show their error.
        """
        logs = {rank: log for rank, log in ranks.log_by_rank.items() if hangs or rank not in self._timed_out}
        running = list(ranks.log_by_rank)
        for log in logs.values():
            log.add(STACKS_FOLLOW)  # tells the dumps from the program's own output
        logs_by_pid = {pid: logs[rank] for rank, pid in ranks.pids.items() if rank in logs}
        # The records come first, because the signal wakes a frozen rank, which then releases the others.
        self._request_records()
        await asyncio.gather(self._wait_for_records(), stacks.dump_stacks(logs_by_pid))
        for rank in self._socket.ranks():  # the signal would kill a program that runs without the bootstrap
            if hangs and not self._is_busy(rank):
                ranks.interrupt(STACKS_SIGNAL, rank)
            elif rank in logs:
                self._socket.send(rank, {"type": "show_stacks", "announced": True})
        await asyncio.sleep(STACK_DUMP_WAIT)

        async def read_dumps() -> dict[int, str]:
            async with asyncio.timeout(POSTMORTEM_TIMEOUT):
                await ranks.logs.flush()
            paths = {rank: log.path for rank, log in logs.items()}
            async with asyncio.timeout(POSTMORTEM_TIMEOUT):
                return await files.do(partial(stacks.read_dumps, paths))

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
            "ranks": [(rank, step_of(rank), *stacks.place_in(dumps.get(rank, ""))) for rank in running],
            "records": list(self._records.items()),
            "workers": workers,
        }

    def _is_busy(self, rank: int) -> bool:
        """Returns whether a rank's threads may run Python, for its records or for its checkpoint after a timeout.

        STACKS_SIGNAL could then crash it, because the handler reads their stacks while they change.
        """
        is_collecting = rank in self._records and rank not in self._complete
        return is_collecting or rank in self._timed_out

    def _request_records(self) -> None:
        if self._deadline is None:
            self._deadline = time.monotonic() + self._timeout
            for rank in self._reachable() - self._timed_out:
                self._socket.send(rank, {"type": "dump_flight_records"})

    async def _wait_for_records(self) -> None:
        assert self._deadline is not None
        while self._reachable() - self._complete and time.monotonic() < self._deadline:
            await asyncio.sleep(POLL_INTERVAL)

    def _reachable(self) -> set[int]:
        return {rank for rank in self._socket.ranks() if can_answer(self._socket.attached_pid(rank))}
