"""The controller's side of joined jobs (core/job_state.py): admits them, has them run job steps, and sees them leave.

A job's report and the reply to it each have their sender's whole state (join/service.py). So neither is acknowledged,
and a new controller only has to list the job steps that it has adopted.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.job_terms import TermsOffers
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import job_decisions
from slurm_ft.core.actions import BeginLeave
from slurm_ft.core.events import Kind
from slurm_ft.core.job_decisions import Refusal
from slurm_ft.core.job_state import KILL_WAIT, JoinedJob, LeaveCause
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, Replica, RunState
from slurm_ft.errors import EXIT_LAUNCH, SlurmFTError
from slurm_ft.launch.base import Ended, JobAllocation, StepHandle, StepRequest
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.views import Preemption
from slurm_ft.util.aio import Spawn
from slurm_ft.wire import protocol
from slurm_ft.wire.job_messages import JobOffer, JobOrders, JobReport, StepOrder, StepWish

QUERY_TIMEOUT = 5.0
"""Seconds to wait for Slurm. Two queries must be shorter than the agents' wait for the reason of a SIGTERM."""
DEADLINE_TOLERANCE = 5.0
"""Seconds by which two reports of the same deadline may differ."""
SILENT_AFTER = 1.5
"""Seconds after which a job has missed a report."""


def allocation_on(host: str, own: JobAllocation, state: RunState) -> JobAllocation:
    """Returns the job in which the controller can start a short probe on this node."""
    job = state.job_on(host)
    if job is None:
        return own
    return replace(own, job_id=job.job_id, task=job.task, cpus_per_host=job.cpus_per_host)


class RemoteStep(StepHandle):
    """A job step of a joined job. `send_orders` tells that job of a change at once."""

    pid = 0  # its srun is on another node

    def __init__(self, request: StepRequest, send_orders: Callable[[], None]) -> None:
        self.request = request
        self.wish: StepWish = "run"
        self.have_agents_exited = False
        self.has_started = False
        self.has_result = False
        self._send_orders = send_orders
        self._result: asyncio.Future[Ended] = asyncio.get_running_loop().create_future()

    @property
    def order(self) -> StepOrder:
        request = self.request
        return {
            "replica": request.replica,
            "step": request.step,
            "hosts": list(request.hosts),
            "wish": self.wish,
            "have_agents_exited": self.have_agents_exited,
        }

    @property
    def has_ended(self) -> bool:
        return self._result.done()

    def end(self, ended: Ended) -> None:
        if not self.has_ended:
            self._result.set_result(ended)

    def on_silence(self) -> None:
        """Ends it as far as that is safe without word from its job. Ranks that may be running are left alone."""
        if self.wish == "kill" or self.have_agents_exited:
            self.end(Ended(None, "the job step was given up, because its job does not respond"))
        elif not self.has_started:
            self.end(Ended(EXIT_LAUNCH, "its job does not respond", unanswered=True))

    async def wait(self) -> Ended:
        return await self._result

    async def terminate(self) -> None:
        self.wish = "terminate"
        self._send_orders()

    async def kill(self, unreachable: bool = False) -> None:
        self.wish = "kill"
        if unreachable:  # the job kills what is no longer listed, and does not wait for it
            self.end(Ended(None, "the job step was cancelled"))
        self._send_orders()

    def mark_agents_exited(self) -> None:
        self.have_agents_exited = True
        self._send_orders()


@dataclass
class _Contact:
    """The connection to one joined job. `seen_at` is from time.monotonic()."""

    seen_at: float
    name: bytes = b""
    steps: dict[str, RemoteStep] = field(default_factory=dict)
    asking: set[bytes] = field(default_factory=set)  # its agents that wait for the reason of a SIGTERM


@dataclass
class JoinedJobs:
    """`session` is the ID of this session. Arguments named `name` identify a connection."""

    policy: Policy
    session: str
    supervisor: Supervisor
    agents: AgentRegistry
    spawn: Spawn
    terms: TermsOffers
    clock: Callable[[], float]
    _contacts: dict[str, _Contact] = field(default_factory=dict)  # by `JoinedJob.id`
    _refusals: dict[str, Refusal] = field(default_factory=dict)

    def _contact(self, job: str) -> _Contact:
        return self._contacts.setdefault(job, _Contact(time.monotonic()))

    # Job steps

    def run_step(self, replica: Replica, request: StepRequest, is_adopted: bool = False) -> RemoteStep | None:
        """Has the replica's job run a job step, unless it does already. Returns None for the head's own job."""
        job = self.supervisor.state.job_of(replica)
        if job is None:
            return None
        step = RemoteStep(request, lambda: self._send_orders(job.id))
        step.has_started = is_adopted
        self._contact(job.id).steps[request.name] = step
        self._send_orders(job.id)
        return step

    def _send_orders(self, job: str) -> None:
        contact = self._contact(job)
        contact.steps = {name: step for name, step in contact.steps.items() if not step.has_ended}
        if contact.name:
            orders = {name: step.order for name, step in contact.steps.items()}
            state = self.supervisor.state
            has_trained = state.has_trained_in(state.jobs[job])
            self.agents.send(contact.name, {"type": "job_orders", "steps": orders, "has_trained": has_trained})

    # The jobs' reports

    def on_report(self, name: bytes, report: JobReport) -> None:
        if report["id"] not in self.supervisor.state.jobs:
            self._consider(name, report)
        job = self.supervisor.state.jobs.get(report["id"])
        if job is None:
            return
        if job.left is not None:
            self.agents.send(name, _dismissal(job))
            return

        contact = self._contact(job.id)
        contact.name = name
        contact.seen_at = time.monotonic()
        if leave := report.get("leave"):  # first, because it may be why the job steps have ended
            self.leave(job, LeaveCause(leave["cause"]), leave["why"], leave["within"], leave["is_signaled"])
        for step_name, result in report["steps"].items():
            if step := contact.steps.get(step_name):
                step.has_started = True
                if result is not None and not step.has_result:
                    step.has_result = True
                    self.spawn(self._end_step(job, step, Ended(result["code"], result["what"], result["unanswered"])))
        self._send_orders(job.id)

    async def _end_step(self, job: JoinedJob, step: RemoteStep, ended: Ended) -> None:
        """SIGTERM kills an agent that is still starting, before it can ask why. A preemption is no failed launch."""
        if ended.code == 128 + signal.SIGTERM:
            await self._leave_if_ending(job)
        step.end(ended)

    def _consider(self, name: bytes, report: JobReport) -> None:
        """Answers a job that has not joined yet. It first gets what it needs to check itself against its peers."""
        state = self.supervisor.state
        offer = report["offer"]
        if offer["session"] != self.session:
            self.agents.send(name, {"type": "job_orders", "is_other_session": True})
        elif any(map(self._may_be_gone, job_decisions.holders_of(offer["hosts"], state))):
            self.terms.offer(name)
        elif refusal := self._refusal(report):
            self.agents.send(name, {"type": "job_orders", "refusal": (refusal.error, refusal.hint)})
        elif report["is_checked"] and not state.stop and not state.training_is_finished:
            self._admit(report["id"], offer)
        else:
            self.terms.offer(name)

    def _may_be_gone(self, job: JoinedJob) -> bool:
        """Slurm may give the nodes of a killed job to the next before the run has given the first up."""
        is_silent = time.monotonic() - self._contact(job.id).seen_at > SILENT_AFTER
        return is_silent or job.departure is not None

    def _refusal(self, report: JobReport) -> Refusal | None:
        """Returns why the job cannot join, and records that once."""
        if known := self._refusals.get(report["id"]):
            return known
        offer = report["offer"]
        problem = report.get("problem")
        refusal = Refusal(*problem) if problem else job_decisions.why_refuse(offer["hosts"], self.supervisor.state)
        if refusal is not None:
            self._refusals[report["id"]] = refusal
            job_id = offer["task"] or offer["job_id"]
            self.supervisor.record(Kind.JOB_REFUSED, job_id=job_id, why=refusal.error, hint=refusal.hint)
        return refusal

    def _admit(self, job: str, offer: JobOffer) -> None:
        self.supervisor.record(
            Kind.JOB_JOINED,
            job=job,
            job_id=offer["job_id"],
            task=offer["task"],
            hosts=job_decisions.usable_nodes(offer["hosts"], self.supervisor.state),
            nodes=len(offer["hosts"]),
            cpus_per_host=offer["cpus_per_host"],
            age=offer["age"],
            ends=offer["ends"],
            restarts=offer["restarts"],
        )

    # Leaving

    def leave(self, job: JoinedJob, cause: LeaveCause, why: str, within: float, is_signaled: bool = False) -> None:
        """Makes a job leave. Once it is leaving, only Slurm's SIGTERM or an earlier deadline changes that."""
        departure = self.supervisor.state.jobs[job.id].departure
        is_sooner = departure is not None and self.clock() + max(0.0, within) < departure.due - DEADLINE_TOLERANCE
        if departure is None or is_sooner or (is_signaled and not departure.is_signaled):
            self.supervisor.perform(BeginLeave(job.id, cause, why, round(max(0.0, within), 1), is_signaled))

    def check(self, now: float) -> None:
        """Gives up the jobs that are silent, and have no running ranks. Theirs are judged by their own agents."""
        for job in self.supervisor.state.joined_jobs:
            contact = self._contact(job.id)
            silence = now - contact.seen_at
            if silence <= self.policy.agent_timeout:
                continue
            state = self.supervisor.state
            if not any(replica.state in RANKS_RUN and state.job_of(replica) is job for replica in state.replicas):
                self.leave(job, LeaveCause.LOST, f"it has not responded for {silence:.0f} s", within=0.0)
            for step in contact.steps.values():
                step.on_silence()

    def reset_timers(self, now: float) -> None:
        for contact in self._contacts.values():
            contact.seen_at = now

    def on_signals(self, job: JoinedJob, name: bytes, heartbeat: protocol.Heartbeat) -> None:
        """Handles the signals that have reached an agent of a joined job. They never concern the whole run."""
        if heartbeat.get("warned"):
            self.leave(job, LeaveCause.TIME_LIMIT, "its time limit or a preemption is near", self.policy.save_within)
        if heartbeat.get("sigterm"):
            asking = self._contact(job.id).asking
            if not asking:
                self.spawn(self._explain_sigterm(job, asking))
            asking.add(name)

    async def _explain_sigterm(self, job: JoinedJob, asking: set[bytes]) -> None:
        """Lets the agents keep their ranks if Slurm ends the whole job. Otherwise their replica restarts."""
        await self._leave_if_ending(job)
        for name in sorted(asking):
            self.agents.send(name, {"type": "sigterm", "keep_ranks": self._is_signaled(job), "run_ends": False})
        asking.clear()

    def _is_signaled(self, job: JoinedJob) -> bool:
        departure = self.supervisor.state.jobs[job.id].departure
        return departure is not None and departure.is_signaled

    async def _leave_if_ending(self, job: JoinedJob) -> None:
        """Asks Slurm whether a SIGTERM was meant for the whole job."""
        if self._is_signaled(job):
            return
        client = SlurmClient(timeout=QUERY_TIMEOUT)
        with contextlib.suppress(SlurmFTError):
            preemption = await asyncio.to_thread(client.preemption, job.slurm_id)
            if isinstance(preemption, Preemption):
                self.leave(job, LeaveCause.PREEMPTED, "it was preempted", _time_left(preemption), is_signaled=True)
            elif await asyncio.to_thread(client.is_ending, job.slurm_id):
                self.leave(job, LeaveCause.REQUESTED, "Slurm ends it", KILL_WAIT, is_signaled=True)

    def dismiss_all(self) -> None:
        """Tells the jobs that the run has ended, which the lease shows only later."""
        for contact in self._contacts.values():
            if contact.name:
                self.agents.send(contact.name, {"type": "job_orders", "run_code": self.supervisor.state.ended or 0})


def _time_left(preemption: Preemption) -> float:
    if preemption.is_killing or preemption.grace_ends is None:
        return KILL_WAIT
    return preemption.grace_ends - time.time()


def _dismissal(job: JoinedJob) -> JobOrders:
    assert job.departure is not None
    return {"type": "job_orders", "departure": (job.departure.cause, job.departure.why, job.has_trained)}
