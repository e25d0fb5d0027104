"""A task that is the agent's own child, from its start until it is reaped.

The task may be a wrapper that leaves other processes behind, so up to three waits come between its exit and the report:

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
from collections.abc import Callable
from typing import Protocol

from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.rank_logs import RankLog, RankLogs
from slurm_ft.agent.rank_processes import ProcessTable, Task
from slurm_ft.slurm import job_signals
from slurm_ft.util.processes import die_with_parent
from slurm_ft.util.syscalls import ProcessHandle

FILTER_TIMEOUT = 5.0
"""Seconds that a successful command's remaining processes get to finish its output, as in `exec > >(tee log)`."""
FILTER_POLL_INTERVAL = 0.02


class TaskOwner(Protocol):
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
        owner: TaskOwner,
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
