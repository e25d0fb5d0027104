"""Decides what happens after a session: requeue the job, continue in the next job of a chain, or end.

A run that exits with code 75, for a time limit, a preemption or lost nodes, resumes automatically. It uses the next job
(link) of its chain, or else requeues the job if Slurm allows that and the run is making progress. A run that has
finished, has failed permanently or was stopped by the user cancels the rest of its chain. SIGTERM has several causes,
so only the job state CANCELLED counts as the user's doing. A job that Slurm has begun to kill is never requeued from
here.

`submit --chain` lists the chain's job IDs in `chain.json`, as `links`. For commands that follow the run, `again.json`
records that it continues in `job_id` after the job `after`, with a description in `how`.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from slurm_ft import env
from slurm_ft.core import phases
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_int, get_reason
from slurm_ft.core.jit import is_in_storage
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER
from slurm_ft.errors import EXIT_DONE, EXIT_PERMANENT, EXIT_TRY_AGAIN, EXIT_USAGE, RunFolderError, UsageError
from slurm_ft.head import dependents, exclusion
from slurm_ft.run_folder.event_log import Follower, read
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import Done, JobView, SlurmClient, Unreachable
from slurm_ft.util.files import read_json, write_json
from slurm_ft.util.storage import retry

if TYPE_CHECKING:
    from slurm_ft.launch.base import Session

Response = TypeVar("Response")

REQUEUE_TRIES = 5
REQUEUE_PAUSE = 4.0
"""Attempts to requeue or cancel while Slurm is unreachable, and the seconds between them."""
FINISHED = frozenset({EXIT_DONE, EXIT_PERMANENT})
"""Exit codes after which a later job of the chain, or a requeued job, must not restart the run."""
PROGRESS_EVENTS = frozenset({Kind.MEMBER, Kind.QUORUM, Kind.PROGRESS})
"""Events that show that the program reports its progress."""
SAVE_EVENTS = frozenset({Kind.SAVE_ENDED, Kind.JIT_ENDED, Kind.JIT_STORED})
MIN_RESUME_FRACTION = 0.5
"""A session that starts below this fraction of the highest training step so far has not loaded a checkpoint. A program
that saves every n training steps always resumes from at least half."""
MAX_IDLE_SESSIONS = 2
"""The job is not requeued after this many consecutive sessions without progress."""
RESUBMIT = "submit it again with the same --run-dir"


@dataclass(frozen=True)
class RequeuePlan:
    """The jobs to `cancel`, whether to `requeue` this job, and the `next` job in which the run continues."""

    message: str = ""
    cancel: tuple[str, ...] = ()
    requeue: bool = False
    next: str = ""


@dataclass(frozen=True)
class SessionEnding:
    """How a session ended. `idle` counts the consecutive sessions without progress, up to and including this one.

    `restarts` is how often its job had been requeued before.
    """

    code: int
    reason: Reason = Reason.OTHER
    idle: int = 0
    restarts: int = 0

    @property
    def stopped(self) -> bool:
        """Whether the session ended because the user requested a stop."""
        return self.code > 128 and self.reason is Reason.USER_STOP

    @property
    def futility(self) -> str:
        """Why another job would be of no use, or ''. A preemption is not the run's fault, however early it comes."""
        if self.idle < MAX_IDLE_SESSIONS or self.reason is Reason.PREEMPTED:
            return ""
        why = f"the last {self.idle} jobs did not pass the training step reached before, and saved no checkpoint"
        return f"no progress; {why}"


@dataclass
class _Position:
    """How far an attempt has got in the trainings of its command.

    Attributes:
        trainings: How many have announced their start.
        step: The last training step of the current one.
        start: The phase with which the current one was announced.
        resumed: The training step of the last state that the attempt has resumed from.
    """

    trainings: int = 0
    step: int = 0
    start: str = ""
    resumed: int | None = None

    def observe_phase(self, report: Mapping[str, Any]) -> None:
        if report.get("phase") in phases.TRAINING_STARTS:
            self.trainings += 1
            self.step = 0
            self.start = report["phase"]
        elif report.get("source"):
            self.resumed = get_int(report, "source_step")

    def begins_new_training(self, step: int) -> bool:
        """Returns whether `step` is the first of a new training, as opposed to one that was interrupted."""
        continues = self.resumed is not None and step >= self.resumed
        return self.start == phases.NEW_TRAINING and not self.step and not continues


@dataclass
class _SessionProgress:
    """The progress of one session. Its steps and saves leave out those of repeated trainings.

    Attributes:
        progressed: Whether a replica reported progress.
        ran_long: Whether one ran for long in a program that reports none.
        saved: Whether a checkpoint was completed.
        saved_step: The training step of the last one, if it is known.
        first_step: The first training step reported, or None.
        highest_step: The highest training step reported, since the last new training began.
        began_training: Whether a new training has made a step.
        repeats: Whether a training was repeated.
        positions: The position of each attempt, by replica and with the latest last.
    """

    progressed: bool = False
    ran_long: bool = False
    saved: bool = False
    saved_step: int | None = None
    first_step: int | None = None
    highest_step: int = 0
    began_training: bool = False
    repeats: bool = False
    positions: dict[int, list[_Position]] = field(default_factory=dict)

    @property
    def furthest(self) -> tuple[int, int]:
        """The most trainings that an attempt has announced, and the step that it reached in the last."""
        announced = (each for attempts in self.positions.values() for each in attempts if each.trainings)
        return max(((each.trainings, each.step) for each in announced), default=(0, 0))

    def observe(self, event: Event, ran_long: bool) -> None:
        self.ran_long = self.ran_long or ran_long
        if event.kind is Kind.PROGRESSED:
            self.progressed = True
        # An event of the whole run, such as the end of a save request, goes with the first replica.
        attempts = self.positions.setdefault(event.replica or 0, [])
        if event.kind is Kind.RANKS_STARTED or not attempts:
            attempts.append(_Position())
        position = attempts[-1]
        if event.kind is Kind.PHASE:
            position.observe_phase(event.data)
        is_repeated = position.start == phases.REPEATED_TRAINING
        self.repeats = self.repeats or is_repeated
        if event.kind in SAVE_EVENTS and is_in_storage(event.data) and not is_repeated:
            self.saved = True
            self.saved_step = event.data.get("step")
        for step in _training_steps(event):
            if not is_repeated:
                self._observe_step(step, position.begins_new_training(step))
            position.step = step

    def _observe_step(self, step: int, begins_training: bool) -> None:
        if begins_training:
            self.began_training = True
            self.highest_step = 0
        if self.first_step is None:
            self.first_step = step
        self.highest_step = max(self.highest_step, step)

    def made_progress(self, before: int, saved_before: int | None, furthest_before: tuple[int, int]) -> bool:
        """Returns whether the session advanced the run, which had reached training step `before`.

        Repeated trainings count only if they get further than in any earlier session. A program that announces no
        trainings does not count if it starts from scratch and saves no checkpoint, however far it gets. Neither does
        saving the step `saved_before` again, as a run does that always fails there.
        """
        if not (self.progressed or self.ran_long):
            return False
        if self.began_training or self.furthest > furthest_before:
            return True
        repeats_save = self.saved_step is not None and self.saved_step == saved_before
        if self.saved and not repeats_save:
            return True
        if self.first_step is None:  # there are no steps to compare
            return not self.repeats
        has_resumed = self.first_step >= MIN_RESUME_FRACTION * before
        return not before or (has_resumed and self.highest_step > before)


def _training_steps(event: Event) -> list[int]:
    steps = []
    if event.kind is Kind.PROGRESS:
        steps.append(event.data.get("step"))
    elif event.kind is Kind.COMMITS:
        for _, commits in from_record(event):
            steps += commits.train or ()
    return [step for step in steps if isinstance(step, int)]


def summarize_last_session(events: Iterable[Event], code: int) -> SessionEnding:
    """Returns how the last session in `events` ended."""
    sessions: list[_SessionProgress] = []
    reason = Reason.OTHER
    restarts = 0
    reports_progress = False
    ran_since: dict[int | None, float] = {}
    for event in events:
        if event.kind is Kind.RUN_STARTED:
            if sessions and event.data.get("relaunched"):  # the same job, which had not trained yet
                sessions.pop()
            sessions.append(_SessionProgress())
            reason = Reason.OTHER
            restarts = int(event.data.get("restart", 0))
            reports_progress = False
            ran_since.clear()
            continue
        if not sessions:
            continue
        if event.kind in PROGRESS_EVENTS:
            reports_progress = True
        elif event.kind is Kind.RANKS_STARTED:
            ran_since[event.replica] = event.t
        elif event.kind is Kind.NETWORK_TESTED:  # the ranks have spent their time waiting for each other
            sessions[-1].ran_long = False
            ran_since.clear()
        elif event.kind is Kind.STOP_REQUESTED and reason is not Reason.USER_STOP:
            given = get_reason(event.data)
            if given is not Reason.OTHER:  # another signal does not undo a preemption
                reason = given
        elif event.kind is Kind.RUN_ENDED and reason is Reason.OTHER:  # without survivors, no stop comes first
            reason = get_reason(event.data)
        running_for = event.t - ran_since.get(event.replica, event.t)
        sessions[-1].observe(event, ran_long=not reports_progress and running_for > ASSUME_PROGRESS_AFTER)
    return SessionEnding(code, reason, _count_idle(sessions), restarts)


def _count_idle(sessions: Iterable[_SessionProgress]) -> int:
    """Returns how many of the last sessions in a row made no progress."""
    idle = 0
    reached = 0
    saved_step = None
    furthest = (0, 0)
    for session in sessions:
        idle = 0 if session.made_progress(reached, saved_step, furthest) else idle + 1
        saved_step = session.saved_step
        reached = session.highest_step if session.began_training else max(reached, session.highest_step)
        furthest = max(furthest, session.furthest)
    return idle


def plan(
    end: SessionEnding, links: tuple[str, ...], job: JobView | None, may_requeue: bool, job_id: str, limit: int = -1
) -> RequeuePlan:
    """Decides how the run continues. `links` are the later jobs of the chain, and `limit` is `Policy.max_requeues`.

    `job` is None if Slurm is unreachable. The requeue is then attempted anyway, since Slurm rejects one that is not
    allowed.

    Slurm's own requeues count toward `limit`, which cannot prevent them. The limit does not shorten a chain.
    """
    cancelled = job is not None and job.state.cancelled
    if end.code == EXIT_TRY_AGAIN and not cancelled:
        if links:
            return RequeuePlan(describe_continuation(links[0]), next=links[0])
        if job is not None and job.state.is_ending:
            if job.restarts > end.restarts:
                return RequeuePlan(describe_continuation(job_id, job_id), next=job_id)
            return RequeuePlan(f"not requeued: Slurm has ended the job ({RESUBMIT})")
        if not may_requeue:
            return RequeuePlan(f"not requeued: the job has --no-requeue, or is the last of its chain ({RESUBMIT})")
        if 0 <= limit <= end.restarts:
            return RequeuePlan(f"not requeued: the job has reached its limit, --max-requeues={limit} ({RESUBMIT})")
        if end.futility:
            return RequeuePlan(f"not requeued: {end.futility}")
        if job is not None and not job.requeue:
            return RequeuePlan("not requeued: Slurm does not allow it for this job (submit with --requeue)")
        return RequeuePlan(describe_continuation(job_id, job_id), requeue=True, next=job_id)
    is_final = end.code in FINISHED or end.code == EXIT_USAGE
    is_users_choice = cancelled or end.stopped
    if links and (is_final or is_users_choice):
        return RequeuePlan(_describe_cancellation(links, links), cancel=links)
    return RequeuePlan()


def _describe_cancellation(links: Collection[str], cancelled: Collection[str]) -> str:
    """Returns a message that lists which of the chain's remaining jobs were cancelled, and which were not."""
    left = [link for link in links if link not in cancelled]
    done = [link for link in links if link in cancelled]
    parts = []
    if done:
        parts.append(f"the rest of the chain is cancelled: {', '.join(done)}")
    if left:
        parts.append(f"could not be cancelled: {', '.join(left)} (run `scancel {' '.join(left)}`)")
    return "; ".join(parts)


def describe_continuation(following: str, job_id: str = "") -> str:
    """Returns a message saying that the run continues in the job `following` after the job `job_id`."""
    if following == job_id:
        return "the job is requeued, and the run will resume in it"
    return f"the run continues in job {following}, the next job of its chain"


def links(paths: RunPaths) -> tuple[str, ...]:
    """Returns the job IDs of the run's chain in order, or () if it has no chain."""
    try:
        return tuple(str(item) for item in retry(read_json, paths.chain)["links"])
    except (RunFolderError, KeyError, TypeError):
        return ()


def links_after(paths: RunPaths, job_id: str) -> tuple[str, ...]:
    """Returns the chain's job IDs after `job_id`, or () if that job is not in a chain."""
    chain = links(paths)
    return chain[chain.index(job_id) + 1 :] if job_id in chain else ()


def requeue_or_end(
    paths: RunPaths,
    session: Session,
    code: int,
    may_requeue: bool,
    client: SlurmClient | None = None,
    idle: bool = False,
    limit: int = -1,
) -> RequeuePlan:
    """Requeues the job or cancels its chain, as the session's exit `code` requires. Returns what was done.

    `idle` allows a requeue after sessions without progress, for programs that report none, unless nodes were lost.
    """
    client = client or SlurmClient()
    job_id = session.job_id
    name = session.allocation.slurm_id
    left = links_after(paths, job_id)
    if code == EXIT_DONE:  # also for jobs that were submitted while this one ran
        dependents.pass_on(links(paths), job_id, client)
    if not left and code != EXIT_TRY_AGAIN:
        return RequeuePlan()
    end = retry(lambda: summarize_last_session(read(paths.events), code))
    if idle and end.reason is not Reason.NODES_LOST:
        end = replace(end, idle=0)
    if os.environ.get(env.CHAIN) and end.reason is not Reason.NODES_LOST:
        may_requeue = False  # the length of a chain is the user's limit on the run's time
    response = client.job(name)
    job = client.with_base(response) if isinstance(response, JobView) else None
    chosen = plan(end, left, job, may_requeue, job_id, limit)
    if chosen.cancel:
        cancelled = _cancel(paths, client, chosen.cancel)
        return replace(chosen, message=_describe_cancellation(chosen.cancel, cancelled), cancel=cancelled)
    if left:
        dependents.pass_on(links(paths), left[0], client)
    exclusion.exclude(paths, left, client)
    if chosen.next:  # before the requeue, which ends this process
        with contextlib.suppress(OSError):
            write_json(paths.again, {"after": job_id, "job_id": chosen.next, "how": chosen.message})
    size = len(session.hosts)
    has_shrunk = job is not None and job.nodes < size
    if chosen.requeue and (error := _requeue(paths, client, name, size, has_shrunk)):
        with contextlib.suppress(OSError):
            paths.again.unlink()
        return RequeuePlan(f"the job could not be requeued: {error} ({RESUBMIT})")
    return chosen


def _requeue(paths: RunPaths, client: SlurmClient, job: str, size: int, has_shrunk: bool) -> str:
    """Requeues this process's job of `size` nodes, and keeps it off the bad ones. Returns '', or why that failed."""
    excluded = exclusion.choose(paths, job, client, size)
    if excluded is not None and client.requeue_excluding(job, excluded, has_shrunk):
        return ""
    result = retry_unreachable(partial(client.requeue, job), iter(range(REQUEUE_TRIES - 1)))
    if isinstance(result, Done):
        exclusion.apply(excluded, job, client)
        return ""
    return getattr(result, "reason", "") or "Slurm does not know the job"


def _cancel(paths: RunPaths, client: SlurmClient, jobs: tuple[str, ...]) -> tuple[str, ...]:
    """Cancels jobs, removes them from the chain, and returns those that were cancelled.

    The last job goes first, so that none starts meanwhile. The jobs share one retry budget, because an unreachable
    Slurm would otherwise cost minutes for each.
    """
    cancelled = set[str]()
    retries = iter(range(REQUEUE_TRIES - 1))
    for link in reversed(jobs):
        with contextlib.suppress(UsageError):
            if not isinstance(retry_unreachable(partial(client.cancel, link), retries), Unreachable):
                cancelled.add(link)
    remove_jobs(paths, cancelled)
    return tuple(link for link in jobs if link in cancelled)


def remove_jobs(paths: RunPaths, jobs: Collection[str]) -> None:
    """Removes cancelled jobs from `chain.json` and `again.json`."""
    with contextlib.suppress(OSError):
        if links(paths):
            write_json(paths.chain, {"links": [link for link in links(paths) if link not in jobs]})
    with contextlib.suppress(OSError, RunFolderError, KeyError):
        if read_json(paths.again)["job_id"] in jobs:
            paths.again.unlink()


def next_job(paths: RunPaths, job_id: str, code: int) -> str:
    """Returns the job in which the run continues after it exited with `code` in `job_id`, or ''."""
    if code in FINISHED:
        return ""
    with contextlib.suppress(RunFolderError, KeyError):
        continuation = read_json(paths.again)
        if continuation["after"] == job_id:
            return str(continuation["job_id"])
    return next(iter(links_after(paths, job_id)), "")


def retry_unreachable(command: Callable[[], Response], retries: Iterator[int]) -> Response:
    """Calls `command`, and retries while Slurm is unreachable and `retries` is not exhausted."""
    response = command()
    while isinstance(response, Unreachable) and next(retries, None) is not None:
        time.sleep(REQUEUE_PAUSE)
        response = command()
    return response


def continued_jobs(paths: RunPaths, job_id: str, environ: Mapping[str, str]) -> set[str]:
    """Returns the jobs that this one continues without the user: itself after a requeue, and its chain's others."""
    chain = links(paths)
    jobs = set(chain) - {job_id} if job_id in chain else set()
    return jobs | {job_id} if is_requeued(environ) else jobs


def is_requeued(environ: Mapping[str, str]) -> bool:
    return environ.get("SLURM_RESTART_COUNT", "0") not in ("", "0")


CONTINUATION_TIMEOUT = 30.0
"""Seconds to wait for `again.json` after exit code 75. The head queries Slurm before it writes the file."""
POLL_INTERVAL = 0.5


def wait_for_next_job(
    paths: RunPaths, job_id: str, ended: Callable[[], bool], wait: Callable[[float], None] = time.sleep
) -> tuple[str, str] | None:
    """Returns the ID of the job in which the run continues and a message, or None if there is no sign of one.

    `ended` returns whether the job `job_id` has left the queue.
    """
    resumed = _ResumeWatch(paths)
    for _ in range(round(CONTINUATION_TIMEOUT / POLL_INTERVAL)):
        job_ended = ended()
        if resumed():
            return resumed.job_id, describe_continuation(resumed.job_id, job_id)
        with contextlib.suppress(RunFolderError, KeyError):
            continuation = read_json(paths.again)
            if continuation.get("after") == job_id:
                return str(continuation["job_id"]), str(continuation["how"])
        if job_ended:
            return None
        wait(POLL_INTERVAL)
    return None


class _Stage(Enum):
    NOT_RESUMED = auto()  # the latest session does not follow one that exited with code 75
    AWAITED = auto()  # the latest session exited with code 75
    RESUMED = auto()  # the next session has started
    FINISHED = auto()  # that session has ended with another code


_STAGE_AFTER_START = {
    _Stage.NOT_RESUMED: _Stage.NOT_RESUMED,
    _Stage.AWAITED: _Stage.RESUMED,
    _Stage.RESUMED: _Stage.RESUMED,
    _Stage.FINISHED: _Stage.NOT_RESUMED,
}


class _ResumeWatch:
    """Call it to check whether a session has started after one that exited with code 75. `job_id` is the latest job."""

    def __init__(self, paths: RunPaths) -> None:
        self._events = Follower(paths.events)
        self._stage = _Stage.NOT_RESUMED
        self.job_id = ""

    def __call__(self) -> bool:
        for event in self._events.poll():
            if event.kind is Kind.RUN_STARTED:
                self.job_id = str(event.data.get("job_id", ""))
                self._stage = _STAGE_AFTER_START[self._stage]
            elif event.kind is Kind.RUN_ENDED and event.data["code"] == EXIT_TRY_AGAIN:
                self._stage = _Stage.AWAITED
            elif event.kind is Kind.RUN_ENDED:
                self._stage = _Stage.FINISHED if self._has_resumed else _Stage.NOT_RESUMED
        return self._has_resumed

    @property
    def _has_resumed(self) -> bool:
        return self._stage in (_Stage.RESUMED, _Stage.FINISHED)


def wait_for_resume(paths: RunPaths, gone: Callable[[], bool], wait: Callable[[float], None] = time.sleep) -> bool:
    """Waits until the next session starts. Returns False if its job leaves the queue first, according to `gone`."""
    resumed = _ResumeWatch(paths)
    while True:
        job_ended = gone()
        if resumed():
            return True
        if job_ended:
            return False
        wait(POLL_INTERVAL)
