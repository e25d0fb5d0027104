"""Starts, monitors and stops the rank processes of one node.

A rank is either spawned directly or forked from the zygote. It leads its own process group and dies with its parent
(PR_SET_PDEATHSIG), so a killed agent leaves no ranks behind. When a rank exits, its process group is killed to remove
data loader workers. That happens before the rank is reaped, while its PID cannot have been reused.

If such a process, a *task*, runs a launcher, the launcher's children are the ranks instead (launched.py). Their
failures are reported at once, and their success when the task has exited too.

If a task is a wrapper, signals go to the Python process behind it, its *program*. The task's exit code still decides.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from slurm_ft import env
from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.rank_logs import RankLog, RankLogs
from slurm_ft.agent.zygote.client import ZygoteClient, ZygoteSpec
from slurm_ft.agent.zygote.learned import LearnedZygotes
from slurm_ft.errors import EXIT_FAILED
from slurm_ft.slurm import job_signals
from slurm_ft.util.aio import wait_for
from slurm_ft.util.files import write_json
from slurm_ft.util.processes import die_with_parent, has_signal_handler, open_log, signal_main_thread, signal_name
from slurm_ft.util.syscalls import ProcessHandle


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
            return f"rank {self.rank} died during training, although its wrapper exited with code 0"
        if self.wrapper_runs:
            return f"rank {self.rank} died behind its wrapper"
        name = self.signal_name
        if name:
            return f"rank {self.rank} was killed by {name}"
        return f"rank {self.rank} exited with code {self.code}"


class _Rank:
    """A running or requested rank. The PID of a forked rank is 0 until the zygote reports it."""

    def __init__(self, plan: RankPlan, process: subprocess.Popen[bytes] | None = None) -> None:
        self.plan = plan
        self.process = process
        self.pid = 0
        self.started = time.monotonic()
        self.reported = False
        self.task: _Rank | None = None  # set if a launcher has started this rank
        self.launched: Sequence[int] = ()  # the ranks of this task's latest launcher
        self.handle: ProcessHandle | None = None
        self.program: ProcessHandle | None = None  # set while the rank is being stopped
        self.deferred_exit: Callable[[], None] | None = None  # set while its program outlives this wrapper
        if process is not None:
            self.attach(process.pid)

    def attach(self, pid: int) -> None:
        self.pid = pid
        with contextlib.suppress(ProcessLookupError):  # it has exited; the zygote will report that
            self.handle = ProcessHandle(pid) if pid else None

    def signal(self, signum: int) -> bool:
        """Sends a signal. Returns False if the rank has not been forked yet or has just exited."""
        return self.handle is not None and self.handle.send_signal(signum)

    def fileno(self) -> int:
        """Returns a descriptor that becomes readable when the process exits."""
        assert self.handle is not None
        return self.handle.fileno()


NOT_STARTED = 127
"""The exit code of a rank whose program was not found, as in a shell."""
NOT_EXECUTABLE = 126
FILTER_TIMEOUT = 5.0
"""Seconds that a successful command's remaining processes get to finish its output, as in `exec > >(tee log)`."""
FILTER_POLL_INTERVAL = 0.02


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


def _has_succeeded(pid: int) -> bool:
    """Returns whether a child has exited with code 0. It is not reaped."""
    status = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    return status is not None and status.si_status == 0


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
        self._ranks: dict[int, _Rank] = {}  # the tasks
        self._launched: dict[int, _Rank] = {}  # a launcher may reuse the number of its task
        self._empty = asyncio.Event()
        self._empty.set()
        self._clearing = False  # from `clear` until the next `start`; exits are expected then, and not reported
        self._zygote_spec = zygote_spec
        self._zygote = self._start_zygote()
        self._learned: LearnedZygotes | None = None
        if learning_environment and not zygote_spec:
            self._learned = LearnedZygotes(learning_environment)

    def __bool__(self) -> bool:
        return bool(self._ranks or self._launched)

    @property
    def clearing(self) -> bool:
        return self._clearing

    def _current(self) -> dict[int, _Rank]:
        """Returns the process of each rank. A task counts only while it has no launched ranks."""
        tasks = {number: task for number, task in self._ranks.items() if not self._children(task)}
        return tasks | self._launched

    def _children(self, task: _Rank) -> list[_Rank]:
        return [rank for rank in self._launched.values() if rank.task is task]

    @property
    def numbers(self) -> list[int]:
        return sorted(self._current())

    @property
    def pids(self) -> dict[int, int]:
        """The PID of each rank, omitting those that have not been forked yet."""
        return {number: self.attached_pid(number) or pid for number, pid in self.command_pids.items()}

    @property
    def command_pids(self) -> dict[int, int]:
        """Like `pids`, but with the wrappers in place of their programs."""
        return {number: rank.pid for number, rank in self._current().items() if rank.pid}

    @property
    def log_by_rank(self) -> dict[int, RankLog]:
        """The log of each rank in `pids`."""
        return {number: self.logs.of(rank.plan.log) for number, rank in self._current().items() if rank.pid}

    def _open_program(self, rank: _Rank) -> ProcessHandle | None:
        """Returns the program behind a wrapper, or None if the rank's own process is all that is known."""
        pid = self.attached_pid(rank.plan.rank)
        if not pid or rank.pid in (0, pid):
            return None
        try:
            return ProcessHandle(pid)
        except ProcessLookupError:
            return None

    def _signal_program(self, rank: _Rank, signum: int) -> bool:
        program = self._open_program(rank)
        if program is None:
            return rank.signal(signum)
        with contextlib.closing(program):
            return program.send_signal(signum)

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
                    self._add(_Rank(plan))
                    self._zygote.fork(plan.rank, plan.environment, log.fileno(), sorted(plan.cpus))
                else:
                    self._spawn(plan, log)
            except OSError as error:
                self._ranks.pop(plan.rank, None)
                code = NOT_STARTED if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
                record_start_failure(plan, log, f"cannot start `{plan.argv[0]}`: {error.strerror}")
                self.on_exit(Exit(plan.rank, code, time.monotonic()))
        for log in logs:  # only now, because each thread makes a fork slower
            log.start()

    def _spawn(self, plan: RankPlan, log: RankLog) -> None:
        process = subprocess.Popen(
            plan.argv,
            env=dict(plan.environment),
            stdin=subprocess.DEVNULL,
            stdout=log.fileno(),
            stderr=subprocess.STDOUT,
            process_group=0,
            preexec_fn=die_with_parent(
                os.getpid(), cpus=plan.cpus, ignored_signal=job_signals.step_warning_signal(os.environ)
            ),
        )
        rank = self._add(_Rank(plan, process))
        asyncio.get_running_loop().add_reader(rank, self._on_task_exit, rank, process)

    def _add(self, rank: _Rank) -> _Rank:
        self._ranks[rank.plan.rank] = rank
        self._empty.clear()
        return rank

    def _on_task_exit(self, task: _Rank, process: subprocess.Popen[bytes]) -> None:
        """Handles the exit of a spawned task, or passes it to `defer_exit` while the task's program still runs."""
        has_program = bool(self._children(task)) or self.attached_pid(task.plan.rank) not in (None, task.pid)
        asyncio.get_running_loop().remove_reader(task)
        if has_program and self.defer_exit is not None and not self._clearing:
            task.deferred_exit = partial(self._kill_group_and_reap, task, process)
            self.defer_exit(partial(self._resume_exit, task))
            return
        log = self.logs.of(task.plan.log)
        self.logs.release(log.path)
        self._wait_for_filters(task, process, log, time.monotonic() + FILTER_TIMEOUT)

    def _wait_for_filters(self, task: _Rank, process: subprocess.Popen[bytes], log: RankLog, deadline: float) -> None:
        """Handles a task's exit once its log has ended. A failure does not wait, or its effects would precede it."""
        may_wait = not self._clearing and not self._children(task) and time.monotonic() < deadline
        if may_wait and log.has_writers and _has_succeeded(process.pid):
            again = partial(self._wait_for_filters, task, process, log, deadline)
            asyncio.get_running_loop().call_later(FILTER_POLL_INTERVAL, again)
        else:
            self._kill_group_and_reap(task, process)

    def _resume_exit(self, task: _Rank) -> None:
        if handler := task.deferred_exit:
            task.deferred_exit = None
            handler()

    def _kill_group_and_reap(self, rank: _Rank, process: subprocess.Popen[bytes]) -> None:
        """Kills the process group of a task that has exited, reaps the task and removes it.

        If a wrapper that is being stopped has left its program running, first terminates that program and waits for it.
        """
        at = time.monotonic()
        loop = asyncio.get_running_loop()
        loop.remove_reader(rank)
        if rank.program is not None:
            loop.remove_reader(rank.program)
            if not rank.program.wait(0):  # the wrapper has died of SIGTERM without passing it on
                if not self.has_own_sigterm(rank.plan.rank):
                    rank.program.send_signal(signal.SIGTERM)
                rank.program.send_signal(signal.SIGCONT)
                loop.add_reader(rank.program, self._kill_group_and_reap, rank, process)
                return
            rank.program.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        self._remove(rank, process.wait(), at)

    def _remove(self, rank: _Rank, code: int, at: float) -> None:
        """Forgets a process that has exited, kills the ranks that it has launched, and reports its exit.

        During `clear`, the exit of a task's last launched rank also terminates the task.
        """
        if rank.handle is not None:
            rank.handle.close()
        if rank.task:
            del self._launched[rank.plan.rank]
        else:
            del self._ranks[rank.plan.rank]
        if not self:
            self._empty.set()
        if rank.task and self._clearing and not self._children(rank.task):
            self._terminate(rank.task)
        children = self._children(rank)
        for child in children:
            child.signal(signal.SIGKILL)
        # A launched rank succeeds only with its task, and a task only after all its ranks.
        is_finished_task = rank.task is None and not children
        if code or is_finished_task:
            self._report(rank, code, at)

    def _task(self, plan: RankPlan) -> _Rank | None:
        """Returns the process that was started with this plan, unless it has exited."""
        for task in self._ranks.values():
            if task.plan is plan:
                return task
        return None

    def is_running(self, task: RankPlan) -> bool:
        return self._task(task) is not None

    def expand(self, plan: RankPlan, numbers: Sequence[int]) -> bool:
        """Records that a task's launcher is about to start these ranks. Returns False if the task is ending."""
        task = self._task(plan)
        if task is None or self._clearing:
            return False
        task.launched = numbers
        return True

    def adopt(self, task: RankPlan, plan: RankPlan, pid: int) -> None:
        """Adds a rank that a task's launcher has started. Raises ProcessLookupError if the task has exited."""
        rank = _Rank(plan)
        rank.task = self._task(task)
        if rank.task is None:
            raise ProcessLookupError
        rank.started = rank.task.started
        rank.attach(pid)
        self._launched[plan.rank] = rank
        if self._clearing:
            rank.signal(signal.SIGTERM)

    def on_launched_exit(self, plan: RankPlan, code: int, at: float) -> None:
        self._remove(self._launched[plan.rank], code, at)

    def kill_launched(self, task: RankPlan) -> None:
        """Kills the ranks of a dead launcher, and watches for their exits, which it can no longer report."""
        orphans = [rank for rank in self._launched.values() if rank.task and rank.task.plan is task]
        for rank in orphans:
            if rank.signal(signal.SIGKILL):
                asyncio.get_running_loop().add_reader(rank, self._on_orphan_exit, rank)
            else:
                self._remove(rank, -signal.SIGKILL, time.monotonic())

    def fail_task(self, plan: RankPlan, code: int) -> None:
        """Reports a running task as failed. `clear` kills it later."""
        if task := self._task(plan):
            self._report(task, code, time.monotonic())

    def _terminate(self, rank: _Rank) -> None:
        """Sends SIGTERM, and SIGCONT so that a stopped process handles it."""
        may_be_wrapper = rank.process is not None and not rank.launched
        if may_be_wrapper and rank.program is None:
            rank.program = self._open_program(rank)
        if rank.deferred_exit:
            asyncio.get_running_loop().call_soon(self._resume_exit, rank)
        if rank.launched:
            self._terminate_group(rank)  # includes the launcher, for which a shell's trap would wait
        elif not self.has_own_sigterm(rank.plan.rank):
            rank.signal(signal.SIGTERM)
            rank.signal(signal.SIGCONT)

    def _terminate_group(self, task: _Rank) -> None:
        if not task.pid or self._task(task.plan) is None:  # it has not been forked yet, or has exited
            return
        for signum in (signal.SIGTERM, signal.SIGCONT):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(task.pid, signum)

    def crashed(self, number: int, code: int, at: float) -> None:
        """Reports a rank whose main thread failed at time `at` as exited. `clear` kills its process later."""
        rank = self._current().get(number)
        if rank is not None and rank.started < at:
            self._report(rank, code, at)

    def died_behind_wrapper(self, number: int) -> None:
        """Reports a rank whose training has died, although its command still runs."""
        rank = self._current().get(number)
        if rank is not None and self._should_report(rank):
            rank.reported = True
            self.on_exit(Exit(number, EXIT_FAILED, time.monotonic(), wrapper_runs=True))

    def _should_report(self, rank: _Rank) -> bool:
        """Returns False if the rank's exit has been reported, or the agent is ending the ranks itself."""
        return not rank.reported and not self._clearing

    def _report(self, rank: _Rank, code: int, at: float) -> None:
        """Passes a rank's exit to `on_exit` once, unless the agent is ending the ranks itself."""
        if not self._should_report(rank):
            return
        rank.reported = True
        numbers = rank.launched or [rank.plan.rank]
        if code:  # one failure ends the attempt, whereas a success counts for each launched rank
            numbers = numbers[:1]
        for number in numbers:
            self.on_exit(Exit(number, code, at))

    def _on_forked(self, number: int, pid: int) -> None:
        self._ranks[number].attach(pid)
        if self._clearing:
            self._ranks[number].signal(signal.SIGTERM)

    def _on_forked_exit(self, number: int, code: int, at: float) -> None:
        """Removes a rank whose exit the zygote has reported."""
        self._remove(self._ranks[number], code, at)

    def _on_zygote_exit(self) -> None:
        """Handles the zygote's death, which also kills its ranks through PR_SET_PDEATHSIG.

        The zygote can no longer report them, so this kills their process groups and watches for their exit directly.
        """
        error = self._zygote.error if self._zygote is not None else ""
        self._zygote = None
        forked = [rank for rank in self._ranks.values() if rank.process is None]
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

    def _on_orphan_exit(self, rank: _Rank) -> None:
        asyncio.get_running_loop().remove_reader(rank)
        self._remove(rank, -signal.SIGKILL, time.monotonic())

    def close(self) -> None:
        self.logs.release()
        if self._learned is not None:
            self._learned.close()
        if self._zygote is not None:
            self._zygote.close()
            self._zygote = None

    def signal_if_handled(self, signum: int, rank: int) -> bool:
        """Signals a rank only if it has a handler, preferably its wrapper's. Returns whether it was signaled."""
        item = self._current().get(rank)
        if item is not None and has_signal_handler(item.pid, signum):
            return item.signal(signum)
        if has_signal_handler(self.pids.get(rank, 0), signum):
            return self.signal(signum, rank)
        return False

    def signal(self, signum: int, rank: int | None = None) -> bool:
        """Sends a signal to one rank, or to all by default. Returns whether any rank received it."""
        was_sent = False
        for number, item in self._current().items():
            if rank is None or rank == number:
                was_sent |= self._signal_program(item, signum)
        return was_sent

    def interrupt(self, signum: int, rank: int) -> None:
        """Makes the main thread of a rank handle a signal, even if the rank is stopped.

        After SIGCONT, whichever thread wakes first takes a signal sent to the process. faulthandler would then read the
        main thread's stack while it changes, and can crash.
        """
        item = self._current().get(rank)
        if item is not None and item.signal(0):
            if not signal_main_thread(self.pids[rank], signum):
                self._signal_program(item, signum)
            self._signal_program(item, signal.SIGCONT)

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
            for rank in self._current().values():
                self._terminate(rank)
        try:
            await wait_for(self._empty.wait(), grace)
        except TimeoutError:
            if before_signal:
                await before_signal()
            self._kill_all()
            await self._empty.wait()

    def _kill_all(self) -> None:
        for rank in [*self._launched.values(), *self._ranks.values()]:
            if rank.program is not None:
                rank.program.send_signal(signal.SIGKILL)
            rank.signal(signal.SIGKILL)
            self._resume_exit(rank)
        has_pending_forks = any(rank.handle is None for rank in self._ranks.values())
        if self._zygote is not None and has_pending_forks:
            self._zygote.kill()  # it is still importing, and would fork the requested ranks later
