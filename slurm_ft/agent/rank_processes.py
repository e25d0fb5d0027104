"""The kinds of process that an agent supervises, and the table of those on its node.

A *task* is a process that the agent has started with the run's command. Normally it is a rank. If it runs a launcher,
the launcher's children are the ranks instead (launched.py). If a process is a wrapper, the Python process behind it is
its *program*.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Sequence

from slurm_ft.agent.planner import RankPlan
from slurm_ft.util.syscalls import ProcessHandle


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
    """A process that runs the command. The zygote forks it, unless it is a `SpawnedTask` (spawned_task.py)."""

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
