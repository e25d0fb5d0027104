"""Offers this job's nodes to the controller, and carries out its orders until the job may end.

The controller's side is controller/joined_jobs.py. Like an agent, this process outlasts a controller that restarts or
moves.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.agent.failover import CHECK_LEASE_AFTER, stale_after
from slurm_ft.core.decide import LAST_SAVE_TIMEOUT
from slurm_ft.core.job_decisions import IDLE_LIMIT, Refusal
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.spec import RunSpec
from slurm_ft.join import fit
from slurm_ft.join.ending import JobEnding
from slurm_ft.join.steps import InheritedSteps, OrderedSteps
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.srun import CANCEL_TIMEOUT
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown
from slurm_ft.util.aio import Tasks
from slurm_ft.wire.job_messages import JobOrders, JobReport, JobTerms
from slurm_ft.wire.protocol import AgentIdentity

HEAD_JOB_POLL_INTERVAL = 20.0
"""Seconds between queries to Slurm for the job of a head that is silent."""


@dataclass(frozen=True)
class Outcome:
    """How a stay has ended.

    Attributes:
        why: The message for the user.
        cause: Why this job has left, or None if it had no reason of its own.
        refusal: Why it was refused, if it was.
        may_rejoin: Whether the run goes on without knowing this job, which can offer its nodes again.
        has_trained: Whether one of its replicas has committed.
        has_joined: Whether the run has accepted it.
        run_code: The run's exit code, if that has ended.
    """

    why: str
    cause: LeaveCause | None = None
    refusal: Refusal | None = None
    may_rejoin: bool = False
    has_trained: bool = False
    has_joined: bool = False
    run_code: int | None = None


@dataclass(frozen=True)
class Candidate:
    """A job that wants to join.

    Attributes:
        head: The session of the run.
        own: This job's resources. Its `id` becomes `JoinedJob.id`.
        problem: Why it does not fit, if that is known already. The run's log shall say so too.
        since: When it began to hold its nodes for this run, by time.monotonic().
        is_heir: Whether it has joined already, and this process replaces one that has died with its node.
    """

    paths: RunPaths
    spec: RunSpec
    head: Session
    own: Session
    problem: Refusal | None
    since: float
    is_heir: bool = False


class JobService:
    """One stay of this job in the run. Create it in the event loop. `say` prints a line for the user."""

    def __init__(self, candidate: Candidate, say: Callable[[str], None]) -> None:
        self._candidate = candidate
        self._say = say
        self._is_shared = candidate.spec.policy.is_shared
        self._backend = backend_of(candidate.spec.cluster)
        self._outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self._tasks = Tasks(self._on_task_error)
        # The ID makes the connection's name unique, because the processes of two jobs may have the same PID.
        identity: AgentIdentity = {"replica": -1, "step": int(candidate.own.id, 16), "index": 0, "host": ""}
        self._link = ControllerLink(candidate.paths, identity, label_reports=False)
        self._ending = JobEnding(candidate.paths, candidate.spec.policy, self._link.request_heartbeat)
        launcher = self._backend.launcher(candidate.spec, candidate.own)
        steps = InheritedSteps if candidate.is_heir else OrderedSteps
        self._steps = steps(candidate.paths, launcher, self._tasks.spawn, self._link.request_heartbeat)
        self._problem = candidate.problem
        self._terms: asyncio.Future[JobTerms] | None = None
        self._is_checked = candidate.is_heir
        self._has_joined = False
        self._has_trained = False
        self._began = time.monotonic()

    def silence(self) -> float:
        return self._link.silence()

    def is_leaving(self) -> bool:
        return self._ending.request is not None

    async def run(self, *companions: Coroutine[Any, Any, None]) -> Outcome:
        """Serves the run. The `companions` run meanwhile."""
        candidate = self._candidate
        self._ending.handle_signals()
        if candidate.is_heir:
            self._ending.leave_without_script()
        for companion in companions:
            self._tasks.spawn(companion)
        if self._backend.has_time_limit:
            is_known = asyncio.Event()
            self._tasks.spawn(self._ending.watch_save_time())
            self._tasks.spawn(self._ending.watch_time_limit(candidate.own.allocation.slurm_id, is_known))
            await is_known.wait()
        self._tasks.spawn(self._ending.watch_requests(candidate.paths.leave_request(candidate.own.id)))
        if self._problem is None and not self._is_checked:
            self._tasks.spawn(self._check())
        for task in (self._report(), self._obey(), self._watch_head(), self._link.request_heartbeats_on_connect()):
            self._tasks.spawn(task)
        await asyncio.wait([self._outcome])
        await self._steps.kill_all(CANCEL_TIMEOUT)
        await self._tasks.cancel_all()
        self._link.close(0)
        return self._outcome.result()

    def _end(self, why: str, cause: LeaveCause | None = None, refusal: Refusal | None = None, **more: Any) -> None:
        if cause is None and (leave := self._ending.request):
            cause = LeaveCause(leave["cause"])
        stay = {"has_trained": self._has_trained, "has_joined": self._has_joined}
        if not self._outcome.done():
            self._outcome.set_result(Outcome(why, cause, refusal, **stay | more))

    def end_with_head(self, code: int | None) -> None:
        """Ends the stay because the run has ended with `code`, or because a head has failed in this job."""
        if code is None:
            self._end("this job leaves, because the head has failed in it")
        else:
            self._end(f"the run has ended, with exit code {code}", run_code=code)

    def _on_task_error(self, error: BaseException) -> None:
        if not self._outcome.done():
            self._outcome.set_exception(error)

    # Reports

    async def _report(self) -> None:
        while True:
            self._link.send_heartbeat(self._make_report())
            self._end_if_overdue()
            await self._link.wait_for_heartbeat(0)

    def _make_report(self) -> JobReport:
        candidate = self._candidate
        own = candidate.own
        report: JobReport = {
            "type": "job",
            "epoch": self._link.epoch,
            "id": own.id,
            "offer": {
                "session": candidate.head.id,
                "job_id": own.job_id,
                "task": own.task,
                "hosts": list(own.hosts),
                "cpus_per_host": own.cpus_per_host,
                "age": round(time.monotonic() - candidate.since, 1),
                "ends": self._ending.ends,
                "restarts": int(os.environ.get("SLURM_RESTART_COUNT") or 0),
            },
            "is_checked": self._is_checked,
            "steps": self._steps.results,
        }
        if self._problem is not None:
            report["problem"] = self._problem
        if leave := self._ending.request:
            report["leave"] = leave
        return report

    def _end_if_overdue(self) -> None:
        """Ends a job that has not joined in time, or that must leave and has no controller to arrange that."""
        leave = self._ending.request
        if leave is not None:
            is_arranged = self._has_joined and self._link.silence() <= CHECK_LEASE_AFTER
            is_unanswered = not leave["within"] and not is_arranged
            if is_unanswered or not self._is_checked or self._ending.is_interrupted:
                self._end(f"this job leaves: {leave['why']}", LeaveCause(leave["cause"]))
        is_waiting = self._is_checked and not self._has_joined
        limit = LAST_SAVE_TIMEOUT if self._is_shared else IDLE_LIMIT  # it would begin the next session
        if is_waiting and time.monotonic() - self._began > limit:
            self._end("the run is ending, and has no use for this job", LeaveCause.UNUSED)

    # Orders

    async def _obey(self) -> None:
        while True:
            orders = await self._link.receive()
            if orders["type"] == "job_orders":
                self._follow(orders)

    def _follow(self, orders: JobOrders) -> None:
        if "steps" in orders:
            if not self._has_joined:
                self._say(f"this job has joined the run in {self._candidate.paths.root}")
            self._has_joined = True
            self._has_trained |= orders.get("has_trained", False)
            self._steps.follow(orders["steps"])
        elif "terms" in orders and self._terms is not None and not self._terms.done():
            self._terms.set_result(orders["terms"])
        elif "refusal" in orders:
            refusal = Refusal(*orders["refusal"])
            self._end(refusal.error, refusal=refusal)
        elif "departure" in orders:
            cause, why, has_trained = orders["departure"]
            self._end(why, LeaveCause(cause), may_rejoin=cause == LeaveCause.LOST, has_trained=has_trained)
        elif "run_code" in orders:
            self.end_with_head(orders["run_code"])
        elif orders.get("is_other_session"):
            self._end("the run has continued in another job", may_rejoin=True)

    async def _check(self) -> None:
        candidate = self._candidate
        self._problem = await fit.check_peers(candidate.paths, candidate.spec, candidate.own, self._next_terms)
        self._is_checked = self._problem is None
        self._began = time.monotonic()
        self._link.request_heartbeat()

    async def _next_terms(self) -> JobTerms:
        """Every report of a job that has not joined asks for them."""
        self._terms = asyncio.get_running_loop().create_future()
        self._link.request_heartbeat()
        return await self._terms

    # A silent controller

    async def _watch_head(self) -> None:
        """Follows a controller that has moved, and ends this job once none will answer any more."""
        watch = leases.LeaseWatch()
        asked_at = -HEAD_JOB_POLL_INTERVAL
        while True:
            await asyncio.sleep(leases.RENEW)
            if self._link.silence() < CHECK_LEASE_AFTER:
                continue
            self._link.redial()
            claim = await asyncio.to_thread(leases.newest_if_readable, self._candidate.paths.lease)
            is_stale = watch.unchanged(time.monotonic(), claim) > stale_after(self._candidate.spec.policy.head_timeout)
            if claim is not None and claim.ended is not None:
                self.end_with_head(claim.ended)
            elif is_stale and not self._is_shared and time.monotonic() - asked_at >= HEAD_JOB_POLL_INTERVAL:
                asked_at = time.monotonic()
                await self._end_with_head_job()
            self._end_if_unreachable(is_stale)

    async def _end_with_head_job(self) -> None:
        """A head that was killed with its job has left no word."""
        head = self._candidate.head
        if self._backend.is_one_machine:
            with contextlib.suppress(OSError):
                claim = leases.newest(self._candidate.paths.lease)
                is_held = claim is not None and leases.held_here(self._candidate.paths.lease, claim)
                if not is_held and self._link.silence() > IDLE_LIMIT:
                    self._end("the run has lost its head")
            return
        view = await asyncio.to_thread(SlurmClient().job, head.allocation.slurm_id)
        if isinstance(view, Unknown) or (isinstance(view, JobView) and not view.state.state.running):
            self._end(f"the run's job {head.allocation.slurm_id} has ended")

    def _end_if_unreachable(self, is_stale: bool) -> None:
        """Running ranks are worth as long a wait as their agents allow. A job without any is only idle."""
        has_ranks = None in self._steps.results.values()
        limit = self._candidate.spec.policy.orphan_timeout if has_ranks else IDLE_LIMIT
        if self._link.silence() <= limit:
            return
        if self._problem is not None:
            self._end(self._problem.error, refusal=self._problem)
        elif self._link.epoch or is_stale:  # it has answered before, or it is gone
            self._end(f"the run's controller has not responded for {self._link.silence():.0f} s")
        else:
            refusal = fit.no_route_to_head(self._candidate.paths)
            self._end(refusal.error, refusal=refusal)
