"""What becomes of the job when its run has ended in it: back into the queue, the next link of a chain, or nothing.

A run that had to end for a time limit or a preemption (code 75) comes back by itself: in the next link, which waits in
the queue, or in the same job, if Slurm lets it and the run gets on at all. A run that is finished, will fail in the
same way again, or was stopped by somebody cancels the links that are left. A SIGTERM alone does not say whether a
person or a preemption sent it, so Slurm is asked once: only a job that is CANCELLED was ended by a person.

    chain.json    {"links": ["12", "13"]}: the jobs of the chain, in order; `submit --chain` writes it
    again.json    {"after": "12", "job_id": "13", "how": "..."}: how the run goes on, for who follows it
"""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from slurm_ft import env
from slurm_ft.controller import exclusion
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_reason
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER
from slurm_ft.errors import EXIT_DONE, EXIT_PERMANENT, EXIT_TRY_AGAIN, EXIT_USAGE, RunFolderError, UsageError
from slurm_ft.event_log import Follower, read
from slurm_ft.files import read_json, write_json
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import Done, JobView, SlurmClient, Unknown, Unreachable
from slurm_ft.storage import retry

if TYPE_CHECKING:
    from slurm_ft.launch.base import Session


REQUEUE_TRIES, REQUEUE_PAUSE = 5, 4.0
"""How often a Slurm that does not answer is asked to put a job back, or to cancel links, and the pause in seconds."""
FINISHED = frozenset({EXIT_DONE, EXIT_PERMANENT})
"""A run that has ended with one of these does not begin again in a later link or a requeued job."""
REPORTS = frozenset({Kind.MEMBER, Kind.QUORUM, Kind.PROGRESS})
"""What programs report that tell how they get on."""
FROM_THE_START = 0.5
"""A session that begins below this part of what was reached before it has found no checkpoint: whoever saves every n
steps goes on from at least half of them."""
NO_PROGRESS = 2
"""After so many sessions in a row without progress a job is not put back into the queue."""


@dataclass(frozen=True)
class RequeuePlan:
    """What is to be done, in this order: cancel these jobs, put this job back into the queue. `next` goes on."""

    message: str = ""
    cancel: tuple[str, ...] = ()
    requeue: bool = False
    next: str = ""


@dataclass(frozen=True)
class SessionEnding:
    """How a session ended. `idle` counts the sessions in a row, this one the last, that made no progress."""

    code: int
    reason: Reason = Reason.OTHER
    idle: int = 0

    @property
    def stopped(self) -> bool:
        """Did it end because somebody had asked for a stop?"""
        return self.code > 128 and self.reason is Reason.USER_STOP


@dataclass
class _Session:
    """How far a session has got. `moved`: a replica has made progress, or has run for long in a program that reports
    none. `steps` are the first and the highest training step that were seen."""

    moved: bool = False
    saved: bool = False
    steps: tuple[int, int] | None = None

    def take(self, event: Event, ran_long: bool) -> None:
        self.moved = self.moved or ran_long or event.kind is Kind.PROGRESSED
        self.saved = self.saved or (event.kind is Kind.SAVE_ENDED and event.data.get("complete") is True)
        steps = [event.data.get("step")] if event.kind is Kind.PROGRESS else []
        for _, told in from_record(event) if event.kind is Kind.COMMITS else ():
            steps += told.train or ()
        for step in steps:
            if isinstance(step, int):
                first, highest = self.steps or (step, step)
                self.steps = first, max(highest, step)

    def got_on(self, before: int) -> bool:
        """Was it worth its time, where sessions before it had reached this step? One that begins again from the start
        and saves nothing was not, however far it came."""
        if not self.moved or self.saved or not before or self.steps is None:
            return self.moved
        first, highest = self.steps
        return highest > before and first >= FROM_THE_START * before


def ending(events: Iterable[Event], code: int) -> SessionEnding:
    """How the last session in these events ended."""
    sessions: list[_Session] = []
    reason, silent = Reason.OTHER, True
    ran_since: dict[int | None, float] = {}
    for event in events:
        if event.kind is Kind.RUN_STARTED:
            sessions.append(_Session())
            reason, silent = Reason.OTHER, True
            ran_since.clear()
            continue
        if not sessions:
            continue
        silent = silent and event.kind not in REPORTS
        if event.kind is Kind.RANKS_STARTED:
            ran_since[event.replica] = event.t
        elif event.kind is Kind.STOP_REQUESTED and reason is not Reason.USER_STOP:
            reason = get_reason(event.data)
        ran_long = silent and event.t - ran_since.get(event.replica, event.t) > ASSUME_PROGRESS_AFTER
        sessions[-1].take(event, ran_long)
    idle = reached = 0
    for session in sessions:
        idle = 0 if session.got_on(reached) else idle + 1
        reached = max(reached, session.steps[1] if session.steps else 0)
    return SessionEnding(code, reason, idle)


def plan(
    end: SessionEnding, links: tuple[str, ...], job: JobView | None, may_requeue: bool, job_id: str
) -> RequeuePlan:
    """What is to be done. `links` are the chain's jobs after this one; `job` is what Slurm says of this job, None when
    it does not answer: then it is asked to put the job back, and refuses by itself what may not be."""
    cancelled = job is not None and job.state.cancelled
    if end.code == EXIT_TRY_AGAIN and not cancelled:
        if links:
            return RequeuePlan(describe_continuation(links[0]), next=links[0])
        if not may_requeue:
            return RequeuePlan()
        if end.idle >= NO_PROGRESS:
            why = f"the last {end.idle} sessions got no further than those before them, and saved nothing"
            return RequeuePlan(f"not put back into the queue: no progress; {why}")
        if job is not None and not job.requeue:
            return RequeuePlan("not put back into the queue: Slurm says that this job may not be (--requeue allows it)")
        return RequeuePlan(describe_continuation(job_id, job_id), requeue=True, next=job_id)
    if links and (end.code in FINISHED or end.code == EXIT_USAGE or cancelled or end.stopped):
        return RequeuePlan(cancelled_links(links, links), cancel=links)
    return RequeuePlan()


def cancelled_links(links: Collection[str], gone: Collection[str]) -> str:
    """What became of the rest of a chain, in words; `gone` are those that Slurm has cancelled."""
    left = [link for link in links if link not in gone]
    words = [f"the rest of the chain is cancelled: {', '.join(link for link in links if link in gone)}"] if gone else []
    if left:
        words.append(f"could not be cancelled: {', '.join(left)} (`scancel {' '.join(left)}` does it)")
    return "; ".join(words)


def describe_continuation(following: str, job_id: str = "") -> str:
    """How a run goes on after job `job_id`, in words: in the job that follows."""
    if following == job_id:
        return "the job is put back into the queue, and the run goes on in it"
    return f"the run goes on in job {following}, the next link of its chain"


def links(paths: RunPaths) -> tuple[str, ...]:
    """The jobs of the run's chain, in order; none when it is no chain."""
    try:
        return tuple(str(item) for item in retry(read_json, paths.chain)["links"])
    except (RunFolderError, KeyError, TypeError):
        return ()


def links_after(paths: RunPaths, job_id: str) -> tuple[str, ...]:
    """The jobs of the run's chain that come after this one; none when it is not in a chain."""
    chain = links(paths)
    return chain[chain.index(job_id) + 1 :] if job_id in chain else ()


def requeue_or_end(
    paths: RunPaths,
    session: Session,
    code: int,
    may_requeue: bool,
    client: SlurmClient | None = None,
    idle: bool = False,
) -> RequeuePlan:
    """Do what is to be done for the job whose session has just ended with this exit code; gives what was done. With
    `idle` sessions without progress do not count: those of a program that reports none."""
    client = client or SlurmClient()
    job_id, name = session.job_id, session.allocation.slurm_id
    left = links_after(paths, job_id)
    if not left and code != EXIT_TRY_AGAIN:
        return RequeuePlan()
    end = retry(lambda: ending(read(paths.events), code))
    if idle:
        end = replace(end, idle=0)
    answer = client.job(name)
    job = client.with_base(answer) if isinstance(answer, JobView) else None
    chosen = plan(end, left, job, may_requeue, job_id)
    if chosen.cancel:
        gone = _cancel(paths, client, chosen.cancel)
        return replace(chosen, message=cancelled_links(chosen.cancel, gone), cancel=gone)
    bad = exclusion.bad_hosts(paths)
    exclusion.exclude(bad, left, client)
    if chosen.next:
        with contextlib.suppress(OSError):
            write_json(paths.again, {"after": job_id, "job_id": chosen.next, "how": chosen.message})
    if chosen.requeue:
        # Only a pending job can be updated, and Slurm terminates this process as soon as the job is pending.
        with _ignoring_sigterm() if bad else contextlib.nullcontext():
            done = _answer(partial(client.requeue, name), iter(range(REQUEUE_TRIES - 1)))
            if isinstance(done, Done):
                exclusion.exclude(bad, [name], client)
        if not isinstance(done, Done):
            with contextlib.suppress(OSError):
                paths.again.unlink()
            why = getattr(done, "reason", "Slurm does not know it")
            return RequeuePlan(f"the job could not be put back into the queue: {why}")
    return chosen


@contextlib.contextmanager
def _ignoring_sigterm() -> Iterator[None]:
    handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)


def _cancel(paths: RunPaths, client: SlurmClient, jobs: tuple[str, ...]) -> tuple[str, ...]:
    """Cancel these links, the last first, so that none of them may begin meanwhile; the chain is shorter by them.
    Gives those that are gone. The links share the tries: a Slurm that is away would take minutes for each."""
    gone = set[str]()
    more_tries = iter(range(REQUEUE_TRIES - 1))
    for link in reversed(jobs):
        with contextlib.suppress(UsageError):
            if not isinstance(_answer(partial(client.cancel, link), more_tries), Unreachable):
                gone.add(link)
    remove_jobs(paths, gone)
    return tuple(link for link in jobs if link in gone)


def remove_jobs(paths: RunPaths, jobs: Collection[str]) -> None:
    """The run does not go on in these jobs: they were cancelled."""
    with contextlib.suppress(OSError):
        if links(paths):
            write_json(paths.chain, {"links": [link for link in links(paths) if link not in jobs]})
    with contextlib.suppress(OSError, RunFolderError, KeyError):
        if read_json(paths.again)["job_id"] in jobs:
            paths.again.unlink()


def next_job(paths: RunPaths, job_id: str, code: int) -> str:
    """The job in which a run that has ended with this code in this job goes on; '' when it does not."""
    if code in FINISHED:
        return ""
    with contextlib.suppress(RunFolderError, KeyError):
        said = read_json(paths.again)
        if said["after"] == job_id:
            return str(said["job_id"])
    return next(iter(links_after(paths, job_id)), "")


def _answer(
    order: Callable[[], Done | Unknown | Unreachable], more_tries: Iterator[int]
) -> Done | Unknown | Unreachable:
    """Slurm's answer to an order. One that does not answer is asked again: the job's time is not quite over yet."""
    answer = order()
    while isinstance(answer, Unreachable) and next(more_tries, None) is not None:
        time.sleep(REQUEUE_PAUSE)
        answer = order()
    return answer


def skip_reason(paths: RunPaths, surroundings: Mapping[str, str]) -> str:
    """Why a later link, or a job that was put back into the queue, has nothing to do; or ''."""
    later = surroundings.get(env.CHAIN, "") not in ("", "1")  # the first link of a chain may begin anew
    again = later or surroundings.get("SLURM_RESTART_COUNT", "0") not in ("", "0")
    if not again:
        return ""
    code = None
    for event in read(paths.events):
        if event.kind in (Kind.RUN_STARTED, Kind.RUN_ENDED):
            code = event.data.get("code")  # none when it has begun again
    if code in FINISHED:
        return f"the run has ended already, with exit code {code}: nothing is left to do"
    if later and isinstance(code, int) and ending(read(paths.events), code).stopped:  # Slurm did not cancel this link
        return f"the run was stopped by somebody, with exit code {code}: the rest of its chain has nothing to do"
    return ""


# --- for who follows the run ---------------------------------------------------------------------------------------


SAID_WITHIN = 30.0
"""Seconds within which the head of a run that ended with 75 says how it goes on: it asks Slurm first."""
POLL = 0.5


def wait_for_next_job(
    paths: RunPaths, job_id: str, ended: Callable[[], bool], wait: Callable[[float], None] = time.sleep
) -> tuple[str, str] | None:
    """The job in which the run goes on after this one, and how in words; None when nothing says that it does.
    `ended` says whether the job has left Slurm."""
    begun = _Begun(paths)
    for _ in range(round(SAID_WITHIN / POLL)):
        last = ended()
        if begun():
            return begun.job_id, describe_continuation(begun.job_id, job_id)
        with contextlib.suppress(RunFolderError, KeyError):
            said = read_json(paths.again)
            if said.get("after") == job_id:
                return str(said["job_id"]), str(said["how"])
        if last:
            return None
        wait(POLL)
    return None


class _Begun:
    """Callable: has a session begun after one that ended with 75? `job_id` is the job of the last session."""

    def __init__(self, paths: RunPaths) -> None:
        self._events, self._ended_so, self._begun = Follower(paths.events), False, False
        self.job_id = ""

    def __call__(self) -> bool:
        for event in self._events.poll():
            if event.kind is Kind.RUN_STARTED:
                self._begun, self.job_id = self._ended_so, str(event.data.get("job_id", ""))
            elif event.kind is Kind.RUN_ENDED:
                again = event.data["code"] == EXIT_TRY_AGAIN
                self._ended_so, self._begun = again, self._begun and not again
        return self._begun


def wait_for_resume(paths: RunPaths, gone: Callable[[], bool], wait: Callable[[float], None] = time.sleep) -> bool:
    """Wait until the run is looked after again; False when its job is gone without that."""
    begun = _Begun(paths)
    while True:
        last = gone()
        if begun():
            return True
        if last:
            return False
        wait(POLL)
