"""Starts, monitors and stops the rank processes of one node.

A rank is either spawned directly or forked from the zygote. It leads its own process group and dies with its parent
(PR_SET_PDEATHSIG), so a killed agent leaves no ranks behind. When a rank exits, its process group is killed to remove
data loader workers. That happens before the rank is reaped, while its PID cannot have been reused.

If such a process, a *task*, runs a launcher, the launcher's children are the ranks instead (launched.py). Their
failures are reported at once, and their success when the task has exited too.

If a task is a wrapper, signals go to the Python process behind it, its *program*. The task's exit code still decides.

rank_processes.py has the kinds of process, and reaps the agent's own children. The zygote reaps its forks.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.rank_logs import RankLog, RankLogs
from slurm_ft.agent.rank_processes import LauncherChild, ProcessTable, RankProcess, SpawnedTask, Task
from slurm_ft.agent.zygote.client import ZygoteClient, ZygoteSpec
from slurm_ft.agent.zygote.learned import LearnedZygotes
from slurm_ft.errors import EXIT_FAILED
from slurm_ft.util.files import write_json
from slurm_ft.util.processes import has_signal_handler, open_log, signal_main_thread, signal_name


@dataclass(frozen=True)
class Exit:
    """A rank's exit. `code` is the exit code, or -N for signal N. `at` is a monotonic timestamp.

    If a training has died behind a wrapper that has exited with code 0 or still runs, its own code is unknown.
    """

    rank: int
    code: int
    at: float
    hidden_by_wrapper: bool = False
    wrapper_runs: bool = False

    @property
    def signal_name(self) -> str | None:
        return signal_name(-self.code) if self.code < 0 else None

    @property
    def description(self) -> str:
        if self.hidden_by_wrapper:
            return f"rank {self.rank} died, although its wrapper exited with code 0"
        if self.wrapper_runs:
            return f"rank {self.rank} died behind its wrapper"
        name = self.signal_name
        if name:
            return f"rank {self.rank} was killed by {name}"
        return f"rank {self.rank} exited with code {self.code}"


NOT_STARTED = 127
"""The exit code of a rank whose program was not found, as in a shell."""
NOT_EXECUTABLE = 126


def create_logs(plans: Sequence[RankPlan]) -> None:
    for plan in plans:
        open_log(plan.log).close()
        if plan.log_link:
            with contextlib.suppress(FileExistsError):  # a launcher on another node has given this number to a rank
                plan.log_link.symlink_to(plan.log.name)


def record_start_failure(plan: RankPlan, log: RankLog, message: str) -> None:
    """Writes the reason why a rank could not start to its log and its error file."""
    log.add(f"slurm-ft: {message}")
    if error_file := plan.environment.get(env.ERROR_FILE):
        with contextlib.suppress(OSError):
            write_json(Path(error_file), {"message": {"message": message, "extraInfo": {}}})


class Ranks:
    """The ranks of the current attempt on this node. `on_exit` is called for each rank, in order of exit.

    With `zygote_spec`, ranks are forked from a zygote, which starts immediately and is restarted if it dies.
    Otherwise, with `learning_environment`, zygotes are started for what the first attempt has imported.
    """

    def __init__(
        self,
        on_exit: Callable[[Exit], None],
        zygote_spec: ZygoteSpec | None = None,
        learning_environment: Mapping[str, str] | None = None,
    ) -> None:
        self.on_exit = on_exit
        self.attached_pid: Callable[[int], int | None] = lambda number: None
        """Returns the process that runs a rank's program with the bootstrap, if that is known."""
        self.defer_exit: Callable[[Callable[[], None]], None] | None = None
        """Gets the handler for the exit of a wrapper whose program still runs. If it is not called, `clear` does so."""
        self.has_own_sigterm: Callable[[int], bool] = lambda number: False
        """Returns whether a rank is handling a SIGTERM from Slurm. Another one could interrupt its checkpoint."""
        self.logs = RankLogs()
        self._table = ProcessTable()
        self._clearing = False  # from `clear` until the next `start`; exits are expected then, and not reported
        self._zygote_spec = zygote_spec
        self._zygote = self._start_zygote()
        self._learned: LearnedZygotes | None = None
        if learning_environment and not zygote_spec:
            self._learned = LearnedZygotes(learning_environment)

    def __bool__(self) -> bool:
        return bool(self._table)

    @property
    def clearing(self) -> bool:
        return self._clearing

    @property
    def numbers(self) -> list[int]:
        return sorted(self._table.by_rank())

    @property
    def pids(self) -> dict[int, int]:
        """The PID of each rank, omitting those that have not been forked yet."""
        return {number: self.attached_pid(number) or pid for number, pid in self.command_pids.items()}

    @property
    def command_pids(self) -> dict[int, int]:
        """Like `pids`, but with the wrappers in place of their programs."""
        return {number: rank.pid for number, rank in self._table.by_rank().items() if rank.pid}

    @property
    def log_by_rank(self) -> dict[int, RankLog]:
        """The log of each rank in `pids`."""
        return {number: self.logs.of(rank.plan.log) for number, rank in self._table.by_rank().items() if rank.pid}

    # Starting

    def _start_zygote(self) -> ZygoteClient | None:
        if self._zygote_spec is None:
            return None
        try:
            return ZygoteClient(self._zygote_spec, self._on_forked, self._on_forked_exit, self._on_zygote_exit)
        except OSError:
            self._zygote_spec = None  # spawn the ranks directly, so that their logs show the error
            return None

    def start(self, plans: Sequence[RankPlan]) -> None:
        """Starts the ranks. A rank whose program cannot be executed is reported immediately with code 127 or 126."""
        self._clearing = False
        if self._zygote is None:
            self._zygote = self._start_zygote()
        self.logs.release()
        logs = [self.logs.create(plan.log) for plan in plans]
        for plan, log in zip(plans, logs, strict=True):
            try:
                if self._zygote is not None:
                    self._table.add_task(Task(plan))
                    self._zygote.fork(plan.rank, plan.environment, log.fileno(), sorted(plan.cpus))
                else:
                    self._spawn(plan, log)
            except OSError as error:
                self._table.tasks.pop(plan.rank, None)
                code = NOT_STARTED if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
                record_start_failure(plan, log, f"cannot start `{plan.argv[0]}`: {error.strerror}")
                self.on_exit(Exit(plan.rank, code, time.monotonic()))
        for log in logs:  # only now, because each thread makes a fork slower
            log.start()

    def _spawn(self, plan: RankPlan, log: RankLog) -> None:
        task = SpawnedTask(plan, log, self, self._table, on_reaped=self._remove)
        self._table.add_task(task)
        task.watch()

    # Events of the zygote

    def _on_forked(self, number: int, pid: int) -> None:
        self._table.tasks[number].attach(pid)
        if self._clearing:
            self._table.tasks[number].signal(signal.SIGTERM)

    def _on_forked_exit(self, number: int, code: int, at: float) -> None:
        """Removes a rank whose exit the zygote has reported."""
        self._remove(self._table.tasks[number], code, at)

    def _on_zygote_exit(self) -> None:
        """Handles the zygote's death, which also kills its ranks through PR_SET_PDEATHSIG.

        The zygote can no longer report them, so this kills their process groups and watches for their exit directly.
        """
        error = self._zygote.error if self._zygote is not None else ""
        self._zygote = None
        forked = [rank for rank in self._table.tasks.values() if not isinstance(rank, SpawnedTask)]
        for rank in forked:
            if rank.handle is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(rank.pid, signal.SIGKILL)
                asyncio.get_running_loop().add_reader(rank, self._on_orphan_exit, rank)
            elif error:
                record_start_failure(rank.plan, self.logs.of(rank.plan.log), f"the container failed to start: {error}")
                self._remove(rank, NOT_STARTED, time.monotonic())
            else:
                self._remove(rank, -signal.SIGKILL, time.monotonic())

    # Events of a launcher

    def is_running(self, task: RankPlan) -> bool:
        return self._table.find_task(task) is not None

    def expand(self, plan: RankPlan, numbers: Sequence[int]) -> bool:
        """Records that a task's launcher is about to start these ranks. Returns False if the task is ending."""
        task = self._table.find_task(plan)
        if task is None or self._clearing:
            return False
        task.launched = numbers
        return True

    def adopt(self, task: RankPlan, plan: RankPlan, pid: int) -> None:
        """Adds a rank that a task's launcher has started. Raises ProcessLookupError if the task has exited."""
        parent = self._table.find_task(task)
        if parent is None:
            raise ProcessLookupError
        rank = LauncherChild(plan, parent, pid)
        self._table.launched[plan.rank] = rank
        if self._clearing:
            rank.signal(signal.SIGTERM)

    def on_launched_exit(self, plan: RankPlan, code: int, at: float) -> None:
        self._remove(self._table.launched[plan.rank], code, at)

    def kill_launched(self, task: RankPlan) -> None:
        """Kills the ranks of a dead launcher, and watches for their exits, which it can no longer report."""
        orphans = [rank for rank in self._table.launched.values() if rank.task.plan is task]
        for rank in orphans:
            if rank.signal(signal.SIGKILL):
                asyncio.get_running_loop().add_reader(rank, self._on_orphan_exit, rank)
            else:
                self._remove(rank, -signal.SIGKILL, time.monotonic())

    # Exits and their reports

    def _on_orphan_exit(self, rank: RankProcess) -> None:
        asyncio.get_running_loop().remove_reader(rank)
        self._remove(rank, -signal.SIGKILL, time.monotonic())

    def _remove(self, rank: RankProcess, code: int, at: float) -> None:
        """Forgets a process that has exited, kills the ranks that it has launched, and reports its exit.

        During `clear`, the exit of a task's last launched rank also terminates the task.
        """
        self._table.remove(rank)
        if isinstance(rank, Task):
            children = self._table.children(rank)
            for child in children:
                child.kill()
            if code or not children:  # a task succeeds only after all its ranks
                self._report(rank, code, at)
        elif isinstance(rank, LauncherChild):
            if self._clearing and not self._table.children(rank.task):
                self._terminate(rank.task)
            if code:  # a launched rank succeeds only with its task
                self._report(rank, code, at)

    def fail_task(self, plan: RankPlan, code: int) -> None:
        """Reports a running task as failed. `clear` kills it later."""
        if task := self._table.find_task(plan):
            self._report(task, code, time.monotonic())

    def crashed(self, number: int, code: int, at: float) -> None:
        """Reports a rank whose main thread failed at time `at` as exited. `clear` kills its process later."""
        rank = self._table.by_rank().get(number)
        if rank is not None and rank.started < at:
            self._report(rank, code, at)

    def died_behind_wrapper(self, number: int) -> None:
        """Reports a rank whose training has died, although its command still runs."""
        rank = self._table.by_rank().get(number)
        if rank is not None and self._should_report(rank):
            rank.reported = True
            self.on_exit(Exit(number, EXIT_FAILED, time.monotonic(), wrapper_runs=True))

    def _should_report(self, rank: RankProcess) -> bool:
        """Returns False if the rank's exit has been reported, or the agent is ending the ranks itself."""
        return not rank.reported and not self._clearing

    def _report(self, rank: RankProcess, code: int, at: float) -> None:
        """Passes a rank's exit to `on_exit` once, unless the agent is ending the ranks itself."""
        if not self._should_report(rank):
            return
        rank.reported = True
        numbers = rank.numbers
        if code:  # one failure ends the attempt, whereas a success counts for each launched rank
            numbers = numbers[:1]
        for number in numbers:
            self.on_exit(Exit(number, code, at))

    # Signals

    def signal_if_handled(self, signum: int, rank: int) -> bool:
        """Signals a rank only if it has a handler, preferably its wrapper's. Returns whether it was signaled."""
        item = self._table.by_rank().get(rank)
        if item is not None and has_signal_handler(item.pid, signum):
            return item.signal(signum)
        if has_signal_handler(self.pids.get(rank, 0), signum):
            return self.signal(signum, rank)
        return False

    def signal(self, signum: int, rank: int | None = None) -> bool:
        """Sends a signal to one rank, or to all by default. Returns whether any rank received it."""
        was_sent = False
        for number, item in self._table.by_rank().items():
            if rank is None or rank == number:
                was_sent |= self._signal_program(item, signum)
        return was_sent

    def interrupt(self, signum: int, rank: int) -> None:
        """Makes the main thread of a rank handle a signal, even if the rank is stopped.

        After SIGCONT, whichever thread wakes first takes a signal sent to the process. faulthandler would then read the
        main thread's stack while it changes, and can crash.
        """
        item = self._table.by_rank().get(rank)
        if item is not None and item.signal(0):
            if not signal_main_thread(self.pids[rank], signum):
                self._signal_program(item, signum)
            self._signal_program(item, signal.SIGCONT)

    def _signal_program(self, rank: RankProcess, signum: int) -> bool:
        program = rank.open_program(self.attached_pid(rank.plan.rank))
        if program is None:
            return rank.signal(signum)
        with contextlib.closing(program):
            return program.send_signal(signum)

    # Stopping

    async def clear(self, grace: float, before_signal: Callable[[], Awaitable[None]] | None = None) -> None:
        """Stops all ranks with SIGTERM, then SIGKILL after `grace` seconds, and waits for them.

        Does not call `on_exit`. Awaits `before_signal` before each of the two signals, because SIGTERM itself may start
        a checkpoint. Without `grace` there is no SIGTERM.
        """
        self._clearing = True
        if before_signal:
            await before_signal()
        if not self:
            return
        if grace:
            for rank in self._table.by_rank().values():
                self._terminate(rank)
        try:
            async with asyncio.timeout(grace):
                await self._table.wait_until_empty()
        except TimeoutError:
            if before_signal:
                await before_signal()
            self._kill_all()
            await self._table.wait_until_empty()

    def _terminate(self, rank: RankProcess) -> None:
        """Sends SIGTERM, and SIGCONT so that a stopped process handles it."""
        if isinstance(rank, SpawnedTask):
            rank.prepare_to_stop()
        if isinstance(rank, Task) and rank.launched:
            self._terminate_group(rank)  # includes the launcher, for which a shell's trap would wait
        elif not self.has_own_sigterm(rank.plan.rank):
            rank.signal(signal.SIGTERM)
            rank.signal(signal.SIGCONT)

    def _terminate_group(self, task: Task) -> None:
        if not task.pid or self._table.find_task(task.plan) is None:  # it has not been forked yet, or has exited
            return
        for signum in (signal.SIGTERM, signal.SIGCONT):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(task.pid, signum)

    def _kill_all(self) -> None:
        for rank in [*self._table.launched.values(), *self._table.tasks.values()]:
            rank.kill()
        has_pending_forks = any(rank.handle is None for rank in self._table.tasks.values())
        if self._zygote is not None and has_pending_forks:
            self._zygote.kill()  # it is still importing, and would fork the requested ranks later

    def close(self) -> None:
        self.logs.release()
        if self._learned is not None:
            self._learned.close()
        if self._zygote is not None:
            self._zygote.close()
            self._zygote = None
