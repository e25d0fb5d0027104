"""The one place where events come in and actions go out; and what the log tells a controller that begins.

An action's record is made before its effect where the effect can be repeated (an agent that is told twice to start an
attempt does it once). Records reach the disk in order but later (event_writer.py), so a crash may lose the last of
them: what agents were told they say again when they call the next controller, and of a step that may have been started
without a record that has survived, the next step's number is kept clear (`unsure`, `taken`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from slurm_ft.controller.save_requests import save_request
from slurm_ft.core import decide, phases
from slurm_ft.core.commits import OpenCommits, to_record
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import IN_PLACE, Replica, RunState, State
from slurm_ft.core.transitions import is_behind, observe
from slurm_ft.errors import LaunchError

REPLICA_LOCAL = frozenset({
    Kind.COMMIT, Kind.PROGRESS, Kind.PHASE, Kind.PHASES, Kind.QUORUM, Kind.MEMBER, Kind.TORCHFT_ERROR,
    Kind.AGENT_JOINED,
})  # fmt: skip
"""What replicas tell often, and what leads to no decision about another one."""

MOST_ROUNDS = 50
"""Rounds of deciding after one event. More are needed only where repairs fail at once and may begin at once."""


Record = Callable[..., object]
"""`record(kind, replica=None, **data)` records an event, like `Supervisor.record`."""


class Effects(Protocol):
    """What the supervisor can do to the world; tests tell stories to the same loop."""

    def launch(self, replica: Replica, step: int) -> tuple[int, str]:
        """Start a step; gives the number of its first process, and its name where it is not the usual one. Raises
        LaunchError."""

    def start_ranks(self, replica: Replica) -> None:
        """Tell the replica's agents to start the ranks of its current attempt."""

    def clear_ranks(self, replica: Replica) -> None:
        """Tell the replica's agents to end what is left of its ranks."""

    def hold(self) -> str:
        """Why no step can be launched now, or ''."""

    def end_step(self, replica: Replica, grace: float) -> None:
        """End the replica's step; its exit comes as an event."""


class Supervisor:
    """The state of a run and the loop over it."""

    def __init__(
        self, policy: Policy, effects: Effects | None, write: Callable[[Event], None], clock: Callable[[], float]
    ) -> None:
        self.state = RunState()
        self.commits = OpenCommits()
        self.pending_phases: dict[tuple[int, int], str] = {}  # phases that are not in the log yet
        self.reasons: dict[int, str] = {}
        # Replicas of which a controller before this one may have started a step without recording it.
        self.maybe_launched: set[int] = set()
        # The highest number of a step by which an agent has called: no later step may have it.
        self.highest_steps: dict[int, int] = {}
        self._policy, self._write, self._clock = policy, write, clock
        if effects is not None:
            self.effects = effects

    def get_state(self) -> RunState:
        return self.state

    def record(self, kind: Kind, replica: int | None = None, /, **data: Any) -> None:
        """Something has happened: record it and take it in, after the commits and phases that came before it."""
        self.flush_phases()
        if self.commits and (groups := self.commits.take(replica if kind in REPLICA_LOCAL else None)):
            self._apply(Kind.COMMITS, None, to_record(groups))
        self._apply(kind, replica, data)

    def note(self, text: str, **data: Any) -> None:
        """Records a message for the user."""
        self.record(Kind.NOTE, text=text, **data)

    def queue_phase(self, replica: int, rank: int, phase: str) -> None:
        """A rank that trains begins something else, or trains again. That is recorded with the others that say so."""
        if (replica, rank) in self.pending_phases:
            self.flush_phases()
        self.pending_phases[replica, rank] = phase

    def flush_phases(self) -> None:
        """Record what ranks have said that they do."""
        if self.pending_phases:
            pending_phases, self.pending_phases = self.pending_phases, {}
            self.record(Kind.PHASES, **phases.to_record(pending_phases))

    def flush_commits(self) -> None:
        """Record what replicas have committed together."""
        if groups := self.commits.take_common():
            self._apply(Kind.COMMITS, None, to_record(groups))

    def _apply(self, kind: Kind, replica: int | None, data: Mapping[str, Any]) -> None:
        event = Event(self._clock(), kind, replica, data)
        self._write(event)
        self.state = observe(self.state, event)

    def adopt_attempt(self, replica: int, attempt: int, meet: tuple[str, int]) -> None:
        """An agent calls that has begun this attempt, whose ranks meet at `meet`. A later one than we know of was
        started by a controller that died before that was written down: it is ours now."""
        known = self.state.replicas[replica]
        if not is_behind(known, attempt):
            return
        rung = "" if known.state is State.READY and known.failure is None else IN_PLACE
        self._start_ranks(replica, attempt, rung, meet=list(meet))

    def _start_ranks(self, replica: int, attempt: int, rung: str, **data: Any) -> None:
        ranks = self.state.replicas[replica].ranks
        self.record(Kind.RANKS_STARTED, replica, attempt=attempt, rung=rung, ranks=ranks, **data)
        self.effects.start_ranks(self.state.replicas[replica])

    def act(self) -> None:
        """Do all that is to be done now; after MOST_ROUNDS the rest waits for the next tick."""
        for _ in range(MOST_ROUNDS):
            actions, reasons = decide.decide(self._clock(), self.state, self._policy)
            self.reasons = self.reasons if self.state.ended is not None else reasons
            actions = self._held_back(actions)
            if not actions:
                return
            for action in actions:
                self._perform(action)

    def _held_back(self, actions: list[decide.Action]) -> list[decide.Action]:
        """These actions without the launches that must wait."""
        launches = {action.replica for action in actions if isinstance(action, decide.LaunchStep)}
        why = self.effects.hold() if launches else ""
        if not why:
            return actions
        self.reasons |= {replica: f"{self.reasons[replica]}, as soon as it can be: {why}" for replica in launches}
        return [action for action in actions if not isinstance(action, decide.LaunchStep)]

    def _perform(self, action: decide.Action) -> None:
        match action:
            case decide.LaunchStep(replica, free):
                self._launch(self.state.replicas[replica], free)
            case decide.TakeSpare(replica, bad, spare, trial):
                self.record(Kind.HOST_REPLACED, replica, bad=bad, spare=spare, **_given(trial=trial))
            case decide.DropAgent(replica, host):
                self._drop_agent(self.state.replicas[replica], host)
            case decide.SaveAndStop(code, why, within):
                if self.state.save is None:
                    self.record(Kind.SAVE_REQUESTED, **save_request(self.state, why, within))
                self.record(
                    Kind.STOP_REQUESTED, why=why, reason_code=Reason.OTHER, code=code, within=within, giving_up=True
                )
            case decide.LowerQuorum():
                self.record(Kind.QUORUM_LOWERED)
            case decide.Park(replica, why):
                self.record(Kind.PARKED, replica, why=why, hosts=list(self.state.replicas[replica].suspects))
            case decide.Delay(replica, until, why):
                self.record(Kind.DELAYED, replica, until=until, why=why)
            case decide.StartRanks(replica, attempt, rung, free):
                self._start_ranks(replica, attempt, rung, **_given(free=free))
            case decide.ClearRanks(replica):
                self.record(Kind.CLEARING, replica, attempt=self.state.replicas[replica].attempt)
                self.effects.clear_ranks(self.state.replicas[replica])
            case decide.EndStep(replica, then, why, grace, reason):
                before = self.state.replicas[replica]
                self.record(Kind.STEP_ENDING, replica, step=before.step, then=str(then), why=why, reason_code=reason)
                if before.pid is not None:
                    self.effects.end_step(before, grace)
            case decide.EndSave(id, outcome):
                self.record(Kind.SAVE_ENDED, id=id, **outcome.data)
            case decide.EndRun(code, why):
                self.record(Kind.RUN_ENDED, code=code, why=why)

    def _drop_agent(self, replica: Replica, host: str) -> None:
        silence = self._clock() - replica.unreachable[host]
        agent = {"step": replica.step, "index": replica.hosts.index(host), "host": host, "age": silence}
        self.record(Kind.AGENT_LOST, replica.id, **agent, what=f"{host} has been unreachable for {silence:.0f} s")

    def _launch(self, replica: Replica, free: bool) -> None:
        # A number that a step nobody recorded cannot have: its agents are then known as strangers and sent away.
        step = max(replica.step + 1 + (replica.id in self.maybe_launched), self.highest_steps.get(replica.id, 0) + 1)
        self.maybe_launched.discard(replica.id)
        pid, name, failed = None, "", ""
        try:
            pid, name = self.effects.launch(replica, step)
        except LaunchError as error:
            failed = error.message
        called = _given(name=name, free=free)
        self.record(Kind.STEP_LAUNCHED, replica.id, step=step, pid=pid, hosts=list(replica.hosts), **called)
        if pid is None:
            self.record(Kind.STEP_EXITED, replica.id, step=step, code=None, what=failed)


def _given(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value}
