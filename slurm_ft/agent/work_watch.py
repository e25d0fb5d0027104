"""Tells whether a node's ranks and their children do any work, before their first step and after their last.

In doubt, starting ranks count as working: ending a healthy start loses more than waiting for a stuck one.

A rank may also work after its peers, such as rank 0 when it exports the model. It outlives them once another rank of
its replica has exited with code 0, or another torchft replica has finished. Reading, writing and computing count as
work, also in child processes. Spinning in a collective does not. TCP traffic counts only above the rate of heartbeats.
With torchft or in a mesh, that minimum applies to all writes.

So some hangs pass for work: a rank that keeps writing or sleeps uninterruptibly, and one that spins outside a
collective, in compiled code, or in the `wait()` of an asynchronous collective. A wait for a peer that never calls
`init_process_group` takes torch's own timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Ranks
from slurm_ft.util import procfs
from slurm_ft.util.io_thread import IOThread
from slurm_ft.wire.protocol import Startup
from slurm_ft.wire.rank_packets import Activity

MIN_CPU_SHARE = 0.03
"""The share of a core above which a process computes. Polling a lock or a store takes far less."""
MIN_BYTES_PER_READ = 512
"""Smaller reads are polling, such as for the PID in a lock file."""
BUILD_TOOLS = frozenset({"ninja", "make", "cmake", "nvcc", "hipcc", "ccache", "sccache", "distcc", "c++", "g++", "gcc"})
"""These may wait for a server that compiles."""
HEARTBEAT_BYTES_PER_SECOND = 10_000
"""More than a hung rank moves through its sockets: for torchft's heartbeats, a mesh's pings or polling a store."""
BYTES_PER_POLL = 200
"""With NCCL, all ranks poll the store of rank 0 once a second. It answers each with a write of one byte."""
MEMORY_RESOLUTION = 4 << 20
"""The kernel counts resident pages in batches, so the few that heartbeats touch appear at once."""
SAMPLES_PER_TIMEOUT = 20
MIN_INTERVAL = 1.0
MAX_INTERVAL = 30.0


class ProcessSample(NamedTuple):
    """The processes of a node's ranks at one time. A process whose counters cannot be read has None."""

    at: float
    processes: dict[int, procfs.Usage | None]
    answers: dict[int, Activity]


def sample(roots: Collection[int], answers: dict[int, Activity]) -> ProcessSample:
    processes: dict[int, procfs.Usage | None] = {}
    for pid in procfs.families(roots):
        try:
            processes[pid] = procfs.usage(pid)
        except OSError:
            processes[pid] = None
    return ProcessSample(time.monotonic(), processes, answers)


def _sampling_interval(timeout: float) -> float:
    return min(MAX_INTERVAL, max(MIN_INTERVAL, timeout / SAMPLES_PER_TIMEOUT))


def has_worked(before: ProcessSample, after: ProcessSample, idle_write_rate: float = 0) -> bool:
    """Returns whether any process has computed, read or written between two samples.

    NCCL and RCCL spin while they wait, also in threads of their own. So if a process answers that it stays in one
    collective, only the CPU time of its moving Python threads counts. Writes up to `idle_write_rate` bytes per second
    do not count either.
    """
    seconds = after.at - before.at
    for pid, usage in after.processes.items():
        earlier = before.processes.get(pid)
        if earlier is None or usage is None:
            return True
        answers = before.answers.get(pid), after.answers.get(pid)
        if _has_process_worked(earlier, usage, answers, seconds, idle_write_rate):
            return True
    return False


def _has_process_worked(
    before: procfs.Usage,
    after: procfs.Usage,
    answers: tuple[Activity | None, Activity | None],
    seconds: float,
    idle_write_rate: float,
) -> bool:
    """Judges one process by its counters, and by its latest answers at the times of the two samples."""
    cpu_seconds = after.cpu_seconds - before.cpu_seconds
    idle_bytes = idle_write_rate * seconds
    old, new = answers
    if old and new and new is not old:  # a process that computes with the GIL held cannot answer
        # /proc counts neither send() nor recv(). The total falls when a connection is closed.
        tcp_bytes = abs(new["tcp_bytes"] - old["tcp_bytes"])
        writes = after.writes - before.writes
        if tcp_bytes > HEARTBEAT_BYTES_PER_SECOND * seconds + BYTES_PER_POLL * writes:
            return True
        idle_bytes += min(writes, tcp_bytes)  # a store's answers
        if new["in_collective"]:
            cpu_seconds = new["python_seconds"] - old["python_seconds"]
    computes = cpu_seconds > MIN_CPU_SHARE * seconds or after.name in BUILD_TOOLS
    return computes or _has_done_io(before, after, idle_bytes)


def _has_done_io(before: procfs.Usage, after: procfs.Usage, idle_bytes: float) -> bool:
    bytes_read = after.bytes_read - before.bytes_read
    reads = bytes_read > 0 and bytes_read >= MIN_BYTES_PER_READ * (after.reads - before.reads)
    writes = after.bytes_written - before.bytes_written > idle_bytes
    # The kernel counts neither recv() nor mapped files as reads, but both fill memory.
    idle_growth = max(idle_bytes, MEMORY_RESOLUTION) if idle_bytes else 0
    grows = (after.resident_pages - before.resident_pages) * mmap.PAGESIZE > idle_growth
    receives = grows or after.major_faults > before.major_faults
    return reads or writes or receives or after.waits_for_storage


class StartupWatch:
    """Watches one attempt until its steps are timed. `status` is for the heartbeat, and None while nothing is known.

    Args:
        timeout: Seconds after which the start counts as slow.
        pids: Returns the PIDs of the ranks' commands, or nothing unless all ranks are attached. Otherwise they may work
            out of sight, as behind `ssh` or `docker run`.
        is_starting: Returns whether the attempt still runs, and may still count as starting to the controller.
        has_trained: Returns whether it has made a step. Then it can still get stuck, but its start is not slow.
        socket: Asks the ranks for their activity and their stacks.
        is_between_trainings: Returns whether the ranks belong to a mesh, and have not been told to train.
        sends_heartbeats: Returns whether they write even while they hang, as with torchft or in a mesh.
    """

    def __init__(
        self,
        timeout: float,
        pids: Callable[[], Collection[int]],
        is_starting: Callable[[], bool],
        has_trained: Callable[[], bool],
        socket: RankSocket,
        is_between_trainings: Callable[[], bool] = lambda: False,
        sends_heartbeats: Callable[[], bool] = lambda: False,
    ) -> None:
        self._timeout = timeout
        self._interval = _sampling_interval(timeout)
        self._pids = pids
        self._is_starting = is_starting
        self._has_trained = has_trained
        self._socket = socket
        self._is_between_trainings = is_between_trainings
        self._sends_heartbeats = sends_heartbeats
        self.status: Startup | None = None

    async def run(self) -> None:
        # Time is counted in intervals, so that a suspended job does not look idle.
        elapsed = 0.0
        idle = 0.0
        is_slow = False
        previous: ProcessSample | None = None
        with contextlib.closing(IOThread("startup")) as proc:
            while True:
                await asyncio.sleep(self._interval)
                if not self._is_starting():
                    break
                if self._is_between_trainings():
                    elapsed = 0.0
                    idle = 0.0
                    continue
                elapsed += self._interval
                current = await proc.do(partial(sample, self._pids(), dict(self._socket.activity)))
                idle_write_rate = HEARTBEAT_BYTES_PER_SECOND if self._sends_heartbeats() else 0
                is_idle = previous is not None and not has_worked(previous, current, idle_write_rate)
                if is_idle and current.processes:
                    idle += self._interval
                else:
                    idle = 0.0
                if elapsed >= self._timeout and not is_slow and not self._has_trained():
                    is_slow = True
                    self._socket.broadcast({"type": "show_stacks"})
                    await asyncio.sleep(MIN_INTERVAL)
                    # Writing the stacks is not work.
                    current = await proc.do(partial(sample, self._pids(), current.answers))
                previous = current
                self._socket.broadcast({"type": "check_activity"})
                self.status = {"slow": is_slow, "idle": idle if current.processes else None}
        self.status = None


class FinishWatch:
    """Watches the remaining ranks of one attempt on this node.

    Attributes:
        works: Whether a rank has lately done I/O, or has computed outside of a collective.
        sends_heartbeats: Whether the ranks write even when they hang.
    """

    def __init__(self, socket: RankSocket, ranks: Callable[[], Ranks], sends_heartbeats: bool) -> None:
        self._socket = socket
        self._ranks = ranks
        self.is_started = False
        self.works = False
        self.sends_heartbeats = sends_heartbeats

    async def run(self, timeout: float, is_current: Callable[[], bool]) -> None:
        previous: ProcessSample | None = None
        with contextlib.closing(IOThread("finishing")) as proc:
            while is_current() and (roots := list(self._ranks().command_pids.values())):
                current = await proc.do(partial(sample, roots, dict(self._socket.activity)))
                idle_write_rate = HEARTBEAT_BYTES_PER_SECOND if self.sends_heartbeats else 0
                self.works = previous is not None and has_worked(previous, current, idle_write_rate)
                previous = current
                self._socket.broadcast({"type": "check_activity"})
                await asyncio.sleep(_sampling_interval(timeout))
        self.works = False
