"""Controls a run from another process: inject a fault, save a checkpoint or stop.

Requests are files in the run folder. The controller deletes an injection request and responds with an `injected` event
that has the request's ID. A save request is an empty file, and a stop request may list the jobs that it is meant for.

`wait` and `clock` are parameters so that tests do not depend on real time.
"""

from __future__ import annotations

import contextlib
import errno
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.job_state import JoinedJob
from slurm_ft.errors import RunFailed, RunFolderError, UsageError
from slurm_ft.faults.kinds import NEEDS_COLLECTIVES
from slurm_ft.head import requeue
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.jobs import possible_jobs, whole_run
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.shared_runs import array_of
from slurm_ft.observe.status import RunStatus
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder import outcome
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_json

POLL_SECONDS = 0.1
RESPONSE_TIMEOUT = 20.0
"""Seconds to wait for the response to a request. The controller polls for requests several times per second."""
SETTLE_TIMEOUT = 45.0
"""Seconds to wait for the old head to exit or the next job to write its state. The lease of a dead head expires in
40 s."""
CANCEL_SETTLE_TIMEOUT = 5.0
"""The shorter wait for `cancel`: canceling a job that is about to exit is harmless."""

Wait = Callable[[float], None]
Now = Callable[[], float]


class Deadline:
    """The time limit of a polling loop."""

    def __init__(self, seconds: float, wait: Wait = time.sleep, clock: Now = time.monotonic) -> None:
        self._wait = wait
        self._clock = clock
        self._until = clock() + seconds

    def expired_or_wait(self) -> bool:
        """Returns True if the deadline has passed. Otherwise sleeps for one poll interval and returns False."""
        if self._clock() >= self._until:
            return True
        self._wait(POLL_SECONDS)
        return False


def injection_request(replica: int | None, rank: int, kind: str, seconds: float | None = None) -> dict[str, Any]:
    """Builds a request to inject a fault into a replica, or into the whole run if `replica` is None."""
    request = {"id": uuid.uuid4().hex, "type": "inject", "replica": replica, "rank": rank, "kind": kind}
    return request if seconds is None else {**request, "seconds": seconds}


def request_path(paths: RunPaths, request: Mapping[str, Any]) -> Path:
    return paths.control / f"{request['id']}.json"


def await_run(run: str | None, folder: str, deadline: Deadline) -> RunPaths:
    """Waits for a matching run that has not ended, and returns its paths.

    At the deadline, returns a matching run that has ended, or raises RunFolderError if there is none.
    """
    while True:
        try:
            paths = runs.find(run, folder)
            if runs.read(paths, time.time()).status.ended is None or deadline.expired_or_wait():
                return paths
        except RunFolderError:
            if deadline.expired_or_wait():
                raise


def await_step(watch: RunWatch, replica: int | None, step: int | None, deadline: Deadline) -> None:
    """Waits until the run has started and `replica`, if given, has reached training step `step`.

    Without `step`, waits for the replica's ranks to start, but returns at the deadline anyway: the controller then
    explains why it rejects the request.

    Raises:
        RunFailed: The run ended, or the deadline passed first.
        UsageError: The replica does not exist.
    """
    while True:
        watch.poll()
        if watch.ended is not None:
            raise RunFailed(
                f"the run has ended with exit code {watch.ended}", "faults can only be injected while a run is running"
            )
        if watch.started:
            count = len(watch.ledger.state.replicas)
            if replica is not None and replica >= count:
                raise UsageError(f"the run has no replica {replica}", f"the replicas are 0 to {count - 1}")
            if replica is None or _has_reached(watch, replica, step):
                return
        if deadline.expired_or_wait():
            if watch.started and step is None:
                return
            raise RunFailed(_not_reached(watch, replica, step), "wait longer with --wait, or see `slurm-ft status`")


def _has_reached(watch: RunWatch, replica: int, step: int | None) -> bool:
    if step is None:
        return watch.is_running(replica)
    return watch.step_of(replica) >= step


def _not_reached(watch: RunWatch, replica: int | None, step: int | None) -> str:
    if replica is None or not watch.started:
        return "the run has not started yet"
    reached = watch.step_of(replica)
    where = "it has not reported a step yet" if reached < 0 else f"it is at step {reached}"
    return f"replica {replica} did not reach training step {step} in time; {where}"


def inject(paths: RunPaths, request: Mapping[str, Any], watch: RunWatch, deadline: Deadline) -> None:
    """Sends an injection request and waits for the response.

    Raises RunFailed if the request is rejected or times out. An unanswered request is deleted, so that the fault is not
    injected later.
    """
    if watch.ledger.state.roles and request["kind"] in NEEDS_COLLECTIVES:
        raise RunFailed(
            f"`{request['kind']}` does not apply to a Monarch job, whose actors communicate without slurm-ft",
            "`kill` ends a worker loop with its actors, and `partition` freezes a node",
        )
    path = request_path(paths, request)
    try:
        write_json(path, request)
    except OSError as error:
        raise write_error(path.parent, error) from None
    done = False
    while not done:
        for event in watch.poll():
            if event.kind is Kind.INJECTED and event.data.get("id") == request["id"]:
                if event.data.get("error"):
                    raise RunFailed(str(event.data["error"]), "`slurm-ft status` shows which replicas are running")
                return
        done = watch.ended is not None or deadline.expired_or_wait()
    with contextlib.suppress(OSError):
        path.unlink()
    if watch.ended is not None:
        raise RunFailed(f"the run ended with exit code {watch.ended} before it responded", "inject the fault earlier")
    raise RunFailed("the controller did not respond", "check `slurm-ft status` and controller.log")


def write_error(path: Path, error: OSError) -> RunFolderError:
    """Converts a failed write to the run folder into an error with a hint."""
    hints = {
        errno.ENOSPC: "the file system is full: free some space",
        errno.EDQUOT: "your disk quota is exceeded: free some space",
        errno.EROFS: "the file system is mounted read-only on this node: try another node",
    }
    return RunFolderError(
        f"cannot write `{path}`: {error.strerror}", hints.get(error.errno or 0, "check that you own this run")
    )


def stop(paths: RunPaths, jobs: Iterable[str] = ()) -> None:
    """Requests a graceful stop. Creates the run folder if the job has not done so yet.

    With `jobs`, any other job discards the request when it starts.
    """
    _write_request(paths.stop, " ".join(jobs))


def jobs_to_stop(paths: RunPaths, status: RunStatus) -> list[str]:
    """Returns the `jobs` for `stop`. A number in the folder's name alone may be no job ID, so it gives none."""
    return possible_jobs(paths, status) if status.job_id or status.queued else []


def request_save(paths: RunPaths) -> None:
    _write_request(paths.save)


def request_leave(paths: RunPaths, job: JoinedJob) -> None:
    _write_request(paths.leave_request(job.id))


def _write_request(path: Path, content: str = "") -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
    except OSError as error:
        raise write_error(path, error) from None


def await_save(follower: Follower, gone: Callable[[], bool], wait: Wait = time.sleep) -> Event | None:
    """Returns the next SAVE_ENDED event, or None if the run ends first."""
    while True:
        was_gone = gone()  # before the poll, which then has the run's last events
        for event in follower.poll():
            if event.kind is Kind.SAVE_ENDED:
                return event
            if event.kind is Kind.RUN_ENDED:
                return None
        if was_gone:
            return None
        wait(POLL_SECONDS)


def await_end(
    paths: RunPaths, gone: Callable[[], bool], wait: Wait = time.sleep, on_held: Callable[[str], object] = str
) -> int | None:
    """Waits for the run to end. Returns its exit code, or None if it died without recording one.

    `on_held` gets the reason if the run cannot end, because it cannot write its training state.
    """
    watch = RunWatch(paths)
    is_held = False
    while True:
        was_gone = gone()  # before the poll, which then has the run's last events
        watch.poll()
        if watch.ended is not None:
            return watch.ended
        if was_gone:
            return outcome.exit_code(paths)
        if watch.ledger.training.held_state and not is_held:
            is_held = True
            on_held(watch.ledger.training.held_state)
        wait(POLL_SECONDS)


def clear_stop(paths: RunPaths) -> None:
    """Deletes a stop request for a job that never started, so that it does not stop a new submission."""
    with contextlib.suppress(OSError):
        paths.stop.unlink()


def await_settled(paths: RunPaths, deadline: Deadline, cluster: str = "") -> RunStatus:
    """Waits until it is clear whether the run has ended or is between two jobs, and returns its status.

    An exit code is final only once the lease is released. Until then, the head may requeue the job, or the next job may
    be starting. At the deadline, the run counts as running in the lease holder's job.
    """
    while True:
        status = runs.read(paths, time.time()).status
        if status.ended is None or not liveness.is_held(paths, time.time()):
            return whole_run(paths, status, ledger_of(paths), cluster)
        if deadline.expired_or_wait():
            holder = liveness.holder(paths)
            job = holder.job_id if holder is not None else ""
            if status.is_shared:
                job = array_of(job)
            return replace(status, ended=None, job_id=job or status.job_id)


def pending_job(paths: RunPaths, status: RunStatus) -> str | None:
    """Returns the job that a run waits for, if any. If Slurm has not responded, the run folder has to tell."""
    if status.queue_error and status.ended is not None:
        return requeue.next_job(paths, status.job_id, status.ended)
    return status.queued.job_id if status.queued else None
