"""The ranks of one host: what they are started with (`Planner`), how they are watched and ended (`Ranks`).

A rank is started as a process of its own, or forked from a zygote (zygote.py) where its command has one. It leads a
process group of its own and dies with its parent (PR_SET_PDEATHSIG), so a killed agent leaves no rank behind. When a
rank has ended, its process group is killed before the leader is reaped: until then no other process can have got its
number, so data-loader workers go and nobody else is hit.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.zygote_client import ZygoteClient, ZygoteSpec
from slurm_ft.files import write_json
from slurm_ft.processes import die_with_parent, open_log, signal_main_thread, signal_name
from slurm_ft.slurm import job_signals
from slurm_ft.syscalls import ProcessHandle


@dataclass(frozen=True)
class Exit:
    """How a rank ended: `code` is its exit code, or -n for signal n; `at` is on the monotonic clock."""

    rank: int
    code: int
    at: float

    @property
    def signal_name(self) -> str | None:
        return signal_name(-self.code) if self.code < 0 else None

    @property
    def words(self) -> str:
        name = self.signal_name
        return f"rank {self.rank} was killed by {name}" if name else f"rank {self.rank} exited with code {self.code}"


class _Rank:
    """A rank that was asked for. One that a zygote forks has no number until the zygote tells it."""

    def __init__(self, plan: RankPlan, process: subprocess.Popen[bytes] | None = None) -> None:
        self.plan = plan
        self.process = process
        self.pid = 0
        self.started = time.monotonic()
        self.reported = False
        self.handle: ProcessHandle | None = None
        if process is not None:
            self.born(process.pid)

    def born(self, pid: int) -> None:
        self.pid = pid
        with contextlib.suppress(ProcessLookupError):  # it has ended already; its end is on the way
            self.handle = ProcessHandle(pid) if pid else None

    def signal(self, number: int) -> bool:
        """False when there is no process: it is not forked yet, or it has just ended."""
        return self.handle is not None and self.handle.send_signal(number)

    def fileno(self) -> int:
        """Readable once the process has exited."""
        assert self.handle is not None
        return self.handle.fileno()


NOT_STARTED = 127
"""The exit code of a rank whose program is not there, as a shell gives it."""


def record_start_failure(plan: RankPlan, words: str) -> None:
    """Say in a rank's place why it has ended."""
    with contextlib.suppress(OSError), open_log(plan.log) as log:
        log.write(f"slurm-ft: {words}\n".encode())
    if place := plan.environment.get(env.ERROR_FILE):
        with contextlib.suppress(OSError):
            write_json(Path(place), {"message": {"message": words, "extraInfo": {}}})


class Ranks:
    """The ranks of this host's current attempt. `on_exit` is told of each end, in the order of ending.

    With `preload` ranks are forked from a zygote, which is started now and again when it has died.
    """

    def __init__(self, on_exit: Callable[[Exit], None], preload: ZygoteSpec | None = None) -> None:
        self.on_exit = on_exit
        self._ranks: dict[int, _Rank] = {}
        self._empty = asyncio.Event()
        self._empty.set()
        self._clearing = False
        self._preload = preload
        self._forker = self._new_forker()

    def __bool__(self) -> bool:
        return bool(self._ranks)

    @property
    def numbers(self) -> list[int]:
        return sorted(self._ranks)

    @property
    def pids(self) -> dict[int, int]:
        """The process of each rank; of one that is not forked yet there is none."""
        return {number: rank.pid for number, rank in self._ranks.items() if rank.pid}

    def _new_forker(self) -> ZygoteClient | None:
        if self._preload is None:
            return None
        try:
            return ZygoteClient(self._preload, self._forked, self._fork_ended, self._forker_gone)
        except OSError:
            self._preload = None  # its Python cannot be started: the ranks themselves will say why
            return None

    def start(self, plans: Sequence[RankPlan]) -> None:
        """Start all. A rank whose program cannot be started ends at once with code 127 (or 126)."""
        self._clearing = False
        self._forker = self._forker or self._new_forker()
        for plan in plans:
            try:
                if self._forker is not None:
                    self._add(_Rank(plan))
                    self._forker.fork(plan.rank, plan.environment, str(plan.log), sorted(plan.cpus))
                else:
                    self._spawn(plan)
            except OSError as error:
                self._ranks.pop(plan.rank, None)
                code = NOT_STARTED if isinstance(error, FileNotFoundError) else 126
                record_start_failure(plan, f"cannot start `{plan.argv[0]}`: {error.strerror}")
                self.on_exit(Exit(plan.rank, code, time.monotonic()))

    def _spawn(self, plan: RankPlan) -> None:
        with open_log(plan.log) as log:
            process = subprocess.Popen(
                plan.argv,
                env=dict(plan.environment),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                process_group=0,
                preexec_fn=die_with_parent(
                    os.getpid(), cpus=plan.cpus, ignored_signal=job_signals.step_warning_signal(os.environ)
                ),
            )
        rank = self._add(_Rank(plan, process))
        asyncio.get_running_loop().add_reader(rank, self._ended, rank, process)

    def _add(self, rank: _Rank) -> _Rank:
        self._ranks[rank.plan.rank] = rank
        self._empty.clear()
        return rank

    def _ended(self, rank: _Rank, process: subprocess.Popen[bytes]) -> None:
        at = time.monotonic()
        asyncio.get_running_loop().remove_reader(rank)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        self._remove(rank, process.wait(), at)

    def _remove(self, rank: _Rank, code: int, at: float) -> None:
        if rank.handle is not None:
            rank.handle.close()
        del self._ranks[rank.plan.rank]
        if not self._ranks:
            self._empty.set()
        self._report(rank, code, at)

    def crashed(self, number: int, code: int, at: float) -> None:
        """Report a rank whose main thread failed at time `at` as ended. Its process is cleared with the others."""
        if (rank := self._ranks.get(number)) and rank.started < at:
            self._report(rank, code, at)

    def _report(self, rank: _Rank, code: int, at: float) -> None:
        if not self._clearing and not rank.reported:
            rank.reported = True
            self.on_exit(Exit(rank.plan.rank, code, at))

    def _forked(self, number: int, pid: int) -> None:
        self._ranks[number].born(pid)
        if self._clearing:
            self._ranks[number].signal(signal.SIGTERM)

    def _fork_ended(self, number: int, code: int, at: float) -> None:
        self._remove(self._ranks[number], code, at)

    def _forker_gone(self) -> None:
        """The zygote has died, and its ranks with it, by the signal they get at their parent's death. Nobody
        reaps them for us now: their groups are killed, and each is over when its process is."""
        why = self._forker.why if self._forker is not None else ""
        self._forker = None
        for rank in [rank for rank in self._ranks.values() if rank.process is None]:
            if rank.handle is None:
                if why:
                    record_start_failure(rank.plan, f"the container has not come up: {why}")
                self._remove(rank, NOT_STARTED if why else -signal.SIGKILL, time.monotonic())
                continue
            with contextlib.suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)
            asyncio.get_running_loop().add_reader(rank, self._orphan_ended, rank)

    def _orphan_ended(self, rank: _Rank) -> None:
        asyncio.get_running_loop().remove_reader(rank)
        self._remove(rank, -signal.SIGKILL, time.monotonic())

    def close(self) -> None:
        if self._forker is not None:
            self._forker.close()
            self._forker = None

    def signal(self, number: int, rank: int | None = None) -> bool:
        """Send a signal to one rank or to all; False when it has reached none."""
        sent = [item.signal(number) for n, item in self._ranks.items() if rank in (None, n)]
        return any(sent)

    def interrupt(self, number: int, rank: int) -> None:
        """Have the main thread of a rank handle a signal, even if the rank is stopped.

        After SIGCONT, whichever thread wakes first takes a signal sent to the process. faulthandler would then read the
        main thread's stack while it changes, and can crash.
        """
        item = self._ranks.get(rank)
        if item is not None and item.signal(0):
            if not signal_main_thread(item.pid, number):
                item.signal(number)
            item.signal(signal.SIGCONT)

    async def clear(self, grace: float) -> None:
        """End all ranks: TERM, up to `grace` seconds, KILL. Returns when they are gone; tells nobody."""
        self._clearing = True
        if not self._ranks:
            return
        self.signal(signal.SIGTERM)
        # A stopped process takes its TERM only when it is let go on.
        self.signal(signal.SIGCONT)
        try:
            await asyncio.wait_for(self._empty.wait(), grace)
        except TimeoutError:
            self.signal(signal.SIGKILL)
            if self._forker is not None and any(rank.handle is None for rank in self._ranks.values()):
                self._forker.kill()  # it is still importing: what it would fork later must not come
            await self._empty.wait()
