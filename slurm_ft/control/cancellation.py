"""Cancels a run from another process, with scancel, or with SIGTERM for a local run."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import socket
import time
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.control import commands as control
from slurm_ft.errors import RunFailed, TryAgain, UsageError
from slurm_ft.head import requeue
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe import joined_jobs, liveness
from slurm_ft.observe.jobs import array_id_of, job_of, other_jobs, with_queued_joins
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.shared_runs import FINAL_CODES, array_of
from slurm_ft.observe.status import RunStatus
from slurm_ft.run_folder.lease import Claim, held_by_process
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unknown, Unreachable, cluster_of
from slurm_ft.util import lookup, procfs
from slurm_ft.util.syscalls import ProcessHandle


@dataclass(frozen=True)
class Cancellation:
    """The action that cancels a run: scancel `jobs` in order, or send SIGTERM to the local process `pid`.

    A mesh is first stopped through `stop_file`, because its client may be a notebook outside of the job.
    """

    jobs: tuple[str, ...] = ()
    pid: int | None = None
    stop_file: Path | None = None

    @property
    def argv(self) -> list[str]:
        return ["scancel", *self.jobs] if self.pid is None else ["kill", "-TERM", str(self.pid)]

    def __str__(self) -> str:
        commands = []
        if self.stop_file:
            commands.append(["touch", str(self.stop_file)])
        if self.jobs or self.pid:
            commands.append(self.argv)
        return "; ".join(map(shlex.join, commands))


def plan_cancel(paths: RunPaths, status: RunStatus, cluster: str = "") -> Cancellation:
    """Determines how to cancel a run.

    Raises:
        RunFailed: The run has no known job or head process.
        UsageError: The run is on Kubernetes, or is a local run on another machine.
    """
    backend = backend_of(status.cluster)
    backend.check_cancel(status.job_id or paths.root.name)
    holder = liveness.holder(paths)
    is_live_mesh = os.path.exists(paths.mesh) and liveness.is_held(paths, time.time())
    stop_file = paths.stop if is_live_mesh else None
    if backend.uses_slurm or status.queued:
        return Cancellation(jobs=_jobs_to_cancel(paths, status, cluster), stop_file=stop_file)
    if is_live_mesh:
        return Cancellation(stop_file=stop_file)
    return Cancellation(pid=_local_head(paths, holder))


def _jobs_to_cancel(paths: RunPaths, status: RunStatus, cluster: str) -> tuple[str, ...]:
    """Returns all jobs that run the run or would resume it, in the order in which to cancel them."""
    job = job_of(paths, status)
    if status.queued and status.queued.job_id not in requeue.links_after(paths, job):
        job = status.queued.job_id
    if not job:
        raise RunFailed("the job of this run is not known", "find it with `squeue --me`, then `scancel` it")
    # Cancel a chain from its end: each job starts as soon as its predecessor ends, for any reason.
    chain = (*reversed(requeue.links_after(paths, job)), array_id_of(paths, job))
    # Joined jobs come last: the run would try to go on without them.
    # Those of a run without a head have left it unrecorded, and an `salloc` may be doing other work by now.
    present = joined_jobs.IN_RUN if liveness.is_held(paths, time.time()) else ()
    joined = _joined_jobs(paths, (*present, *joined_jobs.AWAITED), cluster)
    if status.is_shared:  # the array's ID stands for all its tasks
        joined = tuple(each for each in joined if array_of(each) != job)
    return other_jobs(paths, status, job, cluster) + chain + joined


def _joined_jobs(paths: RunPaths, states: Collection[str], cluster: str) -> tuple[str, ...]:
    rows = with_queued_joins(joined_jobs.rows_of(ledger_of(paths)), cluster)
    jobs = dict.fromkeys(row.job_id for row in rows if row.state in states)
    return tuple(filter(joined_jobs.is_slurm_job, jobs))


def leftovers(paths: RunPaths, status: RunStatus, cluster: str = "") -> Cancellation:
    """Returns the cancellation of the jobs that outlast the run's end, or that wait to join it.

    A running job ends with the run by itself, unless that is shared and can be resumed: then the job requeues itself.
    """
    joined = _joined_jobs(paths, (joined_jobs.QUEUED,), cluster)
    if not status.is_shared:
        return Cancellation(joined)
    array = job_of(paths, status)
    others = tuple(job for job in joined if array_of(job) != array)
    return Cancellation(_leftover_tasks(paths, status, array, cluster) + others)


def _leftover_tasks(paths: RunPaths, status: RunStatus, array: str, cluster: str) -> tuple[str, ...]:
    tasks = SlurmClient(cluster=cluster or cluster_of(os.environ)).array_tasks(array)
    now = time.time()
    is_running = status.ended is None and liveness.is_alive(paths, status, now) is not False
    has_head = is_running or liveness.is_held(paths, now)
    is_resumable = status.ended not in FINAL_CODES and not has_head
    if isinstance(tasks, Unreachable):
        return (array,) if is_resumable else ()
    if tasks and is_resumable:
        return (array,)
    # A running task has yet to save, or to execute the rest of its script.
    return tuple(name for name, task in tasks.items() if task.state.state.pending)


def _local_head(paths: RunPaths, holder: Claim | None) -> int:
    """Returns the PID of the lease's holder, after checking that it is the run's head on this machine."""
    if not liveness.is_held(paths, time.time()):
        raise RunFailed("the run has no live head process: there is nothing to cancel", "see `slurm-ft status`")
    if holder is None:
        raise RunFailed("the run's lease file does not name a process", f"see {paths.lease}")
    if not is_head(holder.pid, paths):
        raise UsageError(
            f"process {holder.pid} is not the head of this run on {socket.gethostname()}",
            f"the run was started on {holder.host}: cancel it there, or use `slurm-ft stop`",
        )
    return holder.pid


def is_head(pid: int, paths: RunPaths) -> bool:
    """Returns whether `pid` is the run's head. Checks its command line and the lease, because PIDs are reused."""
    claim = liveness.holder(paths)
    try:
        argv = procfs.argv(pid)
    except OSError:
        return False
    is_slurm_ft = any("slurm_ft" in arg or "slurm-ft" in arg for arg in argv)
    return is_slurm_ft and claim is not None and claim.pid == pid and held_by_process(paths.lease, claim)


def cancel(paths: RunPaths, plan: Cancellation, cluster: str = "") -> str:
    """Executes `plan` and returns a message for the user. Raises TryAgain if Slurm does not respond."""
    if plan.stop_file:
        control.stop(paths)
        deadline = control.Deadline(control.CANCEL_SETTLE_TIMEOUT)
        while lookup.exists(plan.stop_file) and not deadline.expired_or_wait():
            pass
        if not plan.jobs:
            return "asked its client to stop the mesh"
    if plan.pid is None:
        message = "; ".join(_scancel(job, cluster) for job in plan.jobs)
        requeue.remove_jobs(paths, plan.jobs)
        return message
    # The handle is opened first, so that the PID cannot be reused after the check.
    with contextlib.suppress(ProcessLookupError), ProcessHandle(plan.pid) as head:
        if is_head(plan.pid, paths) and head.send_signal(signal.SIGTERM):
            return f"sent SIGTERM to the head, process {plan.pid}"
    return "the run's head process has already exited"


def _scancel(job_id: str, cluster: str) -> str:
    response = SlurmClient(cluster=cluster or cluster_of(os.environ)).cancel(job_id)
    if isinstance(response, Unreachable):
        raise TryAgain(f"cannot cancel job {job_id}: {response.reason}", "try again, or run `scancel` yourself")
    if isinstance(response, Unknown):
        return f"Slurm no longer lists job {job_id}"
    return f"job {job_id} is cancelled"
