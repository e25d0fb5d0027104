"""The decision loop: applies events to the run's state, and performs the actions that `core.decide` returns.

Idempotent actions, such as starting an attempt, are recorded before they are performed. Events reach the disk in order
but asynchronously, so a crash may lose the last ones. The next controller learns lost attempts from the agents, and
never reuses the number of a job step that may be running unrecorded.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Protocol

from slurm_ft.controller.save_requests import save_request
from slurm_ft.core import actions, decide, move_decisions, phases, run_end
from slurm_ft.core.commits import OpenCommits, to_record
from slurm_ft.core.event_data import as_record
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.move_state import Method
from slurm_ft.core.reasons import Reason
from slurm_ft.core.replica_transitions import is_behind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import IN_PLACE, Replica, RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.errors import LaunchError
from slurm_ft.util import secrets

REPLICA_LOCAL = frozenset({
    Kind.COMMIT, Kind.PROGRESS, Kind.PHASE, Kind.PHASES, Kind.QUORUM, Kind.MEMBER, Kind.TORCHFT_ERROR,
    Kind.AGENT_JOINED, Kind.TRANSFER, Kind.DATA_MODE, Kind.BATCHES,
})  # fmt: skip
"""Frequent events that never lead to a decision about another replica."""

MAX_ROUNDS = 50
"""Limits the decision rounds per wakeup. Only restarts that fail instantly and have no backoff reach it."""
PAUSE_THRESHOLD = 2.0
"""A gap of this many seconds between ticks or decisions means that this process was stopped or blocked."""


class Effects(Protocol):
    """The side effects of the Supervisor, which simulations and tests replace."""

    def launch(self, replica: Replica, step: int) -> tuple[int, str]:
        """Launches a job step. Returns its PID and its name, or '' for the default name. Raises LaunchError."""

    def start_ranks(self, replica: Replica) -> None:
        """Commands the replica's agents to start the ranks of its current attempt."""

    def clear_ranks(self, replica: Replica) -> None:
        """Commands the replica's agents to terminate its remaining ranks."""

    def hold_reason(self) -> str | None:
        """Returns why launches are on hold, or None if a job step can be launched now."""

    def end_step(self, replica: Replica, grace: float) -> None:
        """Starts terminating the replica's job step. Its exit arrives later as an event."""


class Supervisor:
    """Holds the run's state and acts on it. `write` persists an event. `run_dir` names the run in advice.

    If the effects themselves depend on the Supervisor, pass None and set `effects` afterwards.
    """

    def __init__(
        self,
        policy: Policy,
        effects: Effects | None,
        write: Callable[[Event], None],
        clock: Callable[[], float],
        run_dir: str = "RUN",
    ) -> None:
        self.state = RunState()
        self.commits = OpenCommits()
        self.pending_phases: dict[tuple[int, int], str] = {}  # by replica and rank
        self.reasons: dict[int, str] = {}
        # Replicas for which the previous controller may have launched a job step without recording it.
        self.maybe_launched: set[int] = set()
        # The highest job step number that any agent of each replica has reported.
        self.highest_steps: dict[int, int] = {}
        self.may_end: Callable[[int], bool] = lambda code: True
        """Returns whether the run may end with this exit code now."""
        self.why_hold_ranks: Callable[[], str | None] = lambda: None
        """Returns why no ranks may start now, if so."""
        self._policy = policy
        self._write = write
        self._clock = clock
        self._run_dir = run_dir
        if effects is not None:
            self.effects = effects

    def get_state(self) -> RunState:
        return self.state

    def injected_link_seconds(self, host: str) -> float:
        """Returns how much longer the injected fault `link` lasts on a node, or 0."""
        until = self.state.injected_links.get(host)
        return 0.0 if until is None else max(0.0, until - self._clock())

    @as_record
    def record(self, kind: Kind, replica: int | None = None, /, **data: Any) -> None:
        """Writes an event and applies it to the state, after any buffered commits and phases that precede it."""
        self.flush_phases()
        if self.commits:
            # A decision about one replica may depend on the commits of all, so those come first for most events.
            groups = self.commits.take(replica) if kind in REPLICA_LOCAL else self.commits.take()
            if groups:
                self._apply(Kind.COMMITS, None, to_record(groups))
        self._apply(kind, replica, data)

    def note(self, text: str) -> None:
        """Records a plain message for the user. core/notes.py builds those that also carry state."""
        self.record(Kind.NOTE, text=text)

    def queue_phase(self, replica: int, rank: int, phase: str) -> None:
        """Buffers a rank's phase change, so that changes on many replicas become one event."""
        if (replica, rank) in self.pending_phases:
            self.flush_phases()
        self.pending_phases[replica, rank] = phase

    def flush_phases(self) -> None:
        """Records the buffered phase changes."""
        if self.pending_phases:
            pending_phases = self.pending_phases
            self.pending_phases = {}
            self.record(Kind.PHASES, **phases.to_record(pending_phases))

    def flush_commits(self) -> None:
        """Records the buffered commits that the replicas have in common."""
        if groups := self.commits.take_common():
            self._apply(Kind.COMMITS, None, to_record(groups))

    def flush_all_commits(self) -> None:
        """Records all buffered commits, for a decision that depends on who is ahead."""
        if groups := self.commits.take():
            self._apply(Kind.COMMITS, None, to_record(groups))

    def _apply(self, kind: Kind, replica: int | None, data: Mapping[str, Any]) -> None:
        """Writes one event and applies it to the state.

        Nothing else changes the state of a running controller, so the log always explains it.
        """
        event = Event(self._clock(), kind, replica, data)
        self._write(event)
        self.state = observe(self.state, event)

    def adopt_attempt(self, replica: int, attempt: int, rendezvous: tuple[str, int]) -> None:
        """Records an attempt that an agent is running, if the previous controller died before it had logged it."""
        current = self.state.replicas[replica]
        if not is_behind(current, attempt):
            return
        is_first_start = current.state is State.READY and current.failure is None
        level = "" if is_first_start else IN_PLACE
        self._start_ranks(replica, attempt, level, meet=list(rendezvous))

    def _start_ranks(self, replica: int, attempt: int, level: str, **data: Any) -> None:
        ranks = self.state.replicas[replica].ranks
        self.record(Kind.RANKS_STARTED, replica, attempt=attempt, rung=level, ranks=ranks, **data)
        self.effects.start_ranks(self.state.replicas[replica])

    def act(self) -> None:
        """Performs all actions that are due. After MAX_ROUNDS or a blocked action, the rest waits for the next call."""
        began = self._clock()
        for _ in range(MAX_ROUNDS):
            due, reasons = decide.decide(self._clock(), self.state, self._policy)
            if self.state.ended is None:  # otherwise the last reasons stay, for the final state.json
                self.reasons = reasons
            has_acted = self._perform_unless_held(due)
            if not has_acted or self._clock() - began > PAUSE_THRESHOLD:
                return

    def _perform_unless_held(self, due: list[actions.Action]) -> bool:
        """Performs the actions, except for starts and an end that are on hold. Returns whether it did any."""
        has_acted = False
        why_held = None
        for action in due:
            if isinstance(action, actions.LaunchStep):
                if not why_held:  # a hold also applies to all later launches
                    why_held = self.effects.hold_reason()
                if why_held:
                    self.reasons[action.replica] += f", but the launch is on hold: {why_held}"
                    continue
            if isinstance(action, actions.StartRanks) and (why := self.why_hold_ranks()):
                self.reasons[action.replica] = f"its ranks wait: {why}"
                continue
            if isinstance(action, actions.EndRun) and not self.may_end(action.code):
                continue
            self.perform(action)
            has_acted = True
        return has_acted

    def perform(self, action: actions.Action) -> None:
        """Carries out one action of `decide`."""
        match action:
            case actions.LaunchStep(replica, free):
                self._launch(self.state.replicas[replica], free)
            case actions.TakeSpare(replica, bad, spare, trial, lender):
                loan = {} if lender is None else {"lender": lender}
                self.record(Kind.HOST_REPLACED, replica, bad=bad, spare=spare, **_nonempty(trial=trial), **loan)
            case actions.GiveUpState(replica, step, why):
                self.record(Kind.STATE_GIVEN_UP, replica, step=step, why=why)
            case actions.DropAgent(replica, host):
                self._drop_agent(self.state.replicas[replica], host)
            case actions.SaveAndStop(code, why, within, reason):
                if self.state.save is None:
                    self.record(Kind.SAVE_REQUESTED, **save_request(self.state, why, within))
                self.record(Kind.STOP_REQUESTED, why=why, reason_code=reason, code=code, within=within, giving_up=True)
            case actions.LowerQuorum():
                self.record(Kind.QUORUM_LOWERED)
            case actions.WaitForNode(replica, why):
                self.record(Kind.PARKED, replica, why=why, hosts=list(self.state.replicas[replica].suspects))
            case actions.ContinueWithout(replica, why):
                self.record(Kind.STRANDED, replica, why=why, **self._advice(self.state.replicas[replica]))
            case actions.Delay(replica, until, why):
                self.record(Kind.DELAYED, replica, until=until, why=why)
            case actions.StartRanks(replica, attempt, level, free):
                self._start_ranks(replica, attempt, level, **_nonempty(free=free))
            case actions.ClearRanks(replica):
                self.record(Kind.CLEARING, replica, attempt=self.state.replicas[replica].attempt)
                self.effects.clear_ranks(self.state.replicas[replica])
            case actions.EndStep(replica, then, why, grace, reason):
                self._end_step(self.state.replicas[replica], then, why, grace, reason)
            case actions.EndSave(id, outcome):
                self.record(Kind.SAVE_ENDED, id=id, **outcome.data)
            case actions.RepeatSave(save):
                request = save_request(self.state, save.why, round(save.due - self._clock(), 1))
                request["repeats"] = save.repeats + 1
                self.record(Kind.SAVE_REQUESTED, **request)
            case actions.EndRun(code, why, reason):
                self.record(Kind.RUN_ENDED, code=code, why=why, reason_code=reason)
            case _ if isinstance(action, actions.JobAction):
                self._perform_for_job(action)
            case _:
                self._perform_move(action)

    def _end_step(self, replica: Replica, then: State, why: str, grace: float, reason: Reason) -> None:
        """Records that a replica's job step is ending, and terminates it if it was launched."""
        ending = {"step": replica.step, "then": str(then), "why": why, "reason_code": reason}
        advice = self._advice(replica) if then is State.FAILED else {}
        self.record(Kind.STEP_ENDING, replica.id, **ending, **advice)
        if replica.pid is not None:
            self.effects.end_step(replace(replica, then=then), grace)

    def _advice(self, leaving: Replica) -> dict[str, object]:
        """Returns the event field that tells the user how to get a replica back, if there is a way."""
        return _nonempty(advice=run_end.how_to_regrow(leaving, self.state, self._policy, self._run_dir))

    def _perform_for_job(self, action: actions.JobAction) -> None:
        match action:
            case actions.PlaceReplica(replica, hosts):
                job = self.state.job_on(hosts[0])
                self.record(Kind.REPLICA_PLACED, replica, hosts=list(hosts), job_id=job.slurm_id if job else "")
            case actions.VacateReplica(replica, why):
                vacated = self.state.replicas[replica]
                self.record(Kind.REPLICA_VACATED, replica, why=why, hosts=list(vacated.hosts), **self._advice(vacated))
            case actions.BeginLeave(job_key, cause, why, within, is_signaled):
                job_id = self.state.jobs[job_key].slurm_id
                why = f"job {job_id} is lost: {why}" if cause is LeaveCause.LOST else f"job {job_id} leaves: {why}"
                leave = {"cause": cause, "why": why, "within": within, **_nonempty(signaled=is_signaled)}
                self.record(Kind.JOB_LEAVING, job=job_key, job_id=job_id, **leave)
            case actions.SaveForLeave(why, within):
                self.record(Kind.SAVE_REQUESTED, **save_request(self.state, why, round(max(0.0, within), 1)))
            case actions.EndJob(job_key):
                self.record(Kind.JOB_LEFT, job=job_key, job_id=self.state.jobs[job_key].slurm_id)

    def _perform_move(self, action: move_decisions.Action) -> None:
        match action:
            case move_decisions.StartMove(replica, hosts, method):
                id = secrets.token_hex(6)
                attempt = self.state.replicas[replica].attempt
                self.record(Kind.MOVE_STARTED, replica, id=id, attempt=attempt, hosts=hosts, method=method)
                if method is Method.CHECKPOINT:  # of all replicas, because a stop would rely on this request
                    within = max(self._policy.save_timeout, self._policy.save_within)
                    request = save_request(self.state, "; ".join(hosts.values()), within)
                    self.record(Kind.SAVE_REQUESTED, **request | {"id": id})
            case move_decisions.StopRanks(replica, why):
                self.perform(actions.EndStep(replica, State.PENDING, why, self._policy.kill_grace, Reason.MOVE))
            case move_decisions.SwapNode(replica, host, spare, planned):
                self.record(Kind.HOST_REPLACED, replica, bad=host, spare=spare, **_nonempty(planned=planned))
            case move_decisions.EndMove():
                self.record(Kind.MOVE_ENDED, action.move.replica if action.move else None, **action.data)

    def _drop_agent(self, replica: Replica, host: str) -> None:
        silence = self._clock() - replica.unreachable[host]
        index = replica.hosts.index(host)
        what = f"{host} has been unreachable for {silence:.0f} s"
        self.record(Kind.AGENT_LOST, replica.id, step=replica.step, index=index, host=host, age=silence, what=what)

    def _launch(self, replica: Replica, free: bool) -> None:
        """Launches a replica's next job step. A launch that fails is recorded as a job step that has exited."""
        # Skip any number that an unrecorded job step may have, so that its agents are recognized and shut down.
        maybe_used = replica.step + 1 if replica.id in self.maybe_launched else replica.step
        step = max(maybe_used, self.highest_steps.get(replica.id, 0)) + 1
        self.maybe_launched.discard(replica.id)
        pid = None
        name = ""
        failure = ""
        try:
            pid, name = self.effects.launch(replica, step)
        except LaunchError as error:
            failure = error.message
        extra = _nonempty(name=name, free=free)
        self.record(Kind.STEP_LAUNCHED, replica.id, step=step, pid=pid, hosts=list(replica.hosts), **extra)
        if pid is None:
            self.record(Kind.STEP_EXITED, replica.id, step=step, code=None, what=failure)


def _nonempty(**fields: object) -> dict[str, object]:
    """Returns the fields that have a value. Events omit the others."""
    return {name: value for name, value in fields.items() if value}
