"""The kinds of process that an agent supervises, and the table of those on its node.

A *task* is a process that the agent has started with the run's command. Normally it is a rank. If it runs a launcher,
the launcher's children are the ranks instead (launched.py). If a process is a wrapper, the Python process behind it is
its *program*.

A task that is the agent's own child may be a wrapper that leaves other processes behind. So up to three waits come
between its exit and the report:

1. If its program still runs, the agent may first have to learn whether the job is being preempted (sigterm.py).
2. Otherwise, after a success, the processes that filter its output get some time to finish.
3. If the task was being stopped, its program is terminated too, and awaited.

Then its process group is killed. That happens before the task is reaped, while its PID cannot have been reused.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from typing import Protocol

from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.rank_logs import RankLog, RankLogs
from slurm_ft.slurm import job_signals
from slurm_ft.util.processes import die_with_parent
from slurm_ft.util.syscalls import ProcessHandle

FILTER_TIMEOUT = 5.0
"""Seconds that a successful command's remaining processes get to finish its output, as in `exec > >(tee log)`."""
FILTER_POLL_INTERVAL = 0.02


class RankProcess:
    """A running or requested process. Its PID is 0 until `attach`."""

    def __init__(self, plan: RankPlan) -> None:
        self.plan = plan
        self.pid = 0
        self.handle: ProcessHandle | None = None
        self.started = time.monotonic()
        self.reported = False

    @property
    def numbers(self) -> Sequence[int]:
        """The ranks that have succeeded if this process succeeds."""
        return [self.plan.rank]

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

    def kill(self) -> None:
        self.signal(signal.SIGKILL)

    def open_program(self, attached_pid: int | None) -> ProcessHandle | None:
        """Returns the program behind a wrapper, or None if the rank's own process is all that is known.

        `attached_pid` is the process that runs the rank's program with the bootstrap.
        """
        if not attached_pid or self.pid in (0, attached_pid):
            return None
        try:
            return ProcessHandle(attached_pid)
        except ProcessLookupError:
            return None


class Task(RankProcess):
    """A process that runs the command. The zygote forks it, unless it is a `SpawnedTask`."""

    def __init__(self, plan: RankPlan) -> None:
        super().__init__(plan)
        self.launched: Sequence[int] = ()  # the ranks of its latest launcher

    @property
    def numbers(self) -> Sequence[int]:
        return self.launched or [self.plan.rank]


class LauncherChild(RankProcess):
    """A rank that the launcher of `task` has started."""

    def __init__(self, plan: RankPlan, task: Task, pid: int) -> None:
        super().__init__(plan)
        self.task = task
        self.started = task.started
        self.attach(pid)


class ProcessTable:
    """The processes of a node that have not exited. It is true while there are any.

    Attributes:
        tasks: The tasks, by rank.
        launched: The children of launchers, by rank. A launcher may reuse the number of its task.
    """

    def __init__(self) -> None:
        self.tasks: dict[int, Task] = {}
        self.launched: dict[int, LauncherChild] = {}
        self._empty = asyncio.Event()
        self._empty.set()

    def __bool__(self) -> bool:
        return bool(self.tasks or self.launched)

    def add_task(self, task: Task) -> None:
        self.tasks[task.plan.rank] = task
        self._empty.clear()

    def remove(self, process: RankProcess) -> None:
        """Forgets a process that has exited, and closes its handle."""
        if process.handle is not None:
            process.handle.close()
        if isinstance(process, LauncherChild):
            del self.launched[process.plan.rank]
        else:
            del self.tasks[process.plan.rank]
        if not self:
            self._empty.set()

    async def wait_until_empty(self) -> None:
        await self._empty.wait()

    def by_rank(self) -> dict[int, RankProcess]:
        """Returns the process of each rank. A task counts only while it has no launched ranks."""
        tasks = {number: task for number, task in self.tasks.items() if not self.children(task)}
        return {**tasks, **self.launched}

    def children(self, task: Task) -> list[LauncherChild]:
        return [rank for rank in self.launched.values() if rank.task is task]

    def find_task(self, plan: RankPlan) -> Task | None:
        """Returns the process that was started with this plan, unless it has exited."""
        for task in self.tasks.values():
            if task.plan is plan:
                return task
        return None


# --- The agent's own children -----------------------------------------------------------------------------------------


class _TaskOwner(Protocol):
    """What a task needs from `Ranks`, which describes these attributes."""

    logs: RankLogs
    attached_pid: Callable[[int], int | None]
    defer_exit: Callable[[Callable[[], None]], None] | None
    has_own_sigterm: Callable[[int], bool]

    @property
    def clearing(self) -> bool: ...


class SpawnedTask(Task):
    """Starts the command of `plan`, with its output going to `log`. Raises OSError if that fails.

    After `watch`, the task calls `on_reaped` with itself, its exit code and the monotonic time of its exit.
    """

    def __init__(
        self,
        plan: RankPlan,
        log: RankLog,
        owner: _TaskOwner,
        table: ProcessTable,
        on_reaped: Callable[[Task, int, float], None],
    ) -> None:
        self._process = subprocess.Popen(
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
        super().__init__(plan)
        self.attach(self._process.pid)
        self._owner = owner
        self._table = table
        self._on_reaped = on_reaped
        self._program: ProcessHandle | None = None  # set while the task is being stopped
        self._is_exit_deferred = False  # true while its program outlives this wrapper

    def watch(self) -> None:
        asyncio.get_running_loop().add_reader(self, self._on_exit)

    def prepare_to_stop(self) -> None:
        """Remembers the program, which SIGTERM may not reach through a wrapper, and resumes a deferred exit soon."""
        may_be_wrapper = not self.launched
        if may_be_wrapper and self._program is None:
            self._program = self.open_program(self._owner.attached_pid(self.plan.rank))
        if self._is_exit_deferred:
            asyncio.get_running_loop().call_soon(self._resume_exit)

    def kill(self) -> None:
        """Kills the task and its program, and resumes a deferred exit."""
        if self._program is not None:
            self._program.send_signal(signal.SIGKILL)
        super().kill()
        self._resume_exit()

    def _on_exit(self) -> None:
        """Handles the task's exit, or passes it to `defer_exit` while the task's program still runs."""
        owner = self._owner
        has_program = bool(self._table.children(self)) or owner.attached_pid(self.plan.rank) not in (None, self.pid)
        asyncio.get_running_loop().remove_reader(self)
        if has_program and owner.defer_exit is not None and not owner.clearing:
            self._is_exit_deferred = True
            owner.defer_exit(self._resume_exit)
            return
        log = owner.logs.of(self.plan.log)
        owner.logs.release(log.path)
        self._wait_for_filters(log, time.monotonic() + FILTER_TIMEOUT)

    def _resume_exit(self) -> None:
        if self._is_exit_deferred:
            self._is_exit_deferred = False
            self._kill_group_and_reap()

    def _wait_for_filters(self, log: RankLog, deadline: float) -> None:
        """Handles the exit once the log has ended. A failure does not wait, or its effects would precede it."""
        may_wait = not self._owner.clearing and not self._table.children(self) and time.monotonic() < deadline
        if may_wait and log.has_writers and _has_succeeded(self.pid):
            asyncio.get_running_loop().call_later(FILTER_POLL_INTERVAL, self._wait_for_filters, log, deadline)
        else:
            self._kill_group_and_reap()

    def _kill_group_and_reap(self) -> None:
        """Kills the process group of the task, which has exited, and reaps the task.

        If a wrapper that is being stopped has left its program running, first terminates that program and waits for it.
        """
        at = time.monotonic()
        loop = asyncio.get_running_loop()
        loop.remove_reader(self)
        if self._program is not None:
            loop.remove_reader(self._program)
            if not self._program.wait(0):  # the wrapper has died of SIGTERM without passing it on
                self._terminate_program(self._program)
                loop.add_reader(self._program, self._kill_group_and_reap)
                return
            self._program.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._on_reaped(self, self._process.wait(), at)

    def _terminate_program(self, program: ProcessHandle) -> None:
        if not self._owner.has_own_sigterm(self.plan.rank):
            program.send_signal(signal.SIGTERM)
        program.send_signal(signal.SIGCONT)


def _has_succeeded(pid: int) -> bool:
    """Returns whether a child has exited with code 0. It is not reaped."""
    status = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    return status is not None and status.si_status == 0
