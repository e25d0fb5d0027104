"""Chooses the one replica that writes the final model, and the next one if that is lost, fails or stalls.

The replicas that hold the last state ask for their turn until the write has ended (train/replicas/final_save.py). The
checkpoint events say who writes and whether that has ended, so a new controller continues the same save.

The turn is kept for the first replica of the last quorum, for up to the outage timeout, if that replica is alive and
has the last state. The turn passes to the next replica in these cases:

- The writer dies. The next replica writes once the writer's processes are gone.
- The writer sends no heartbeat for 10 s, or takes over ten times `hang_after`, and is killed. If `hang_after` is 0, the
  limit is the save timeout.
- The write makes no progress for `hang_after`, or for less during a stop. The next replica writes beside it. A writer
  that still hangs when its peers exit is killed.
- The writer raises an error, or refuses a state that is not finite. Up to three replicas try. If all fail, the first
  raises its error.

A script that has left `optimizer.steps` early gets the turn only once all replicas with its state have left too. If one
trains on instead, the run saves and fails, unless Slurm is ending the joined job of the script that has left.

With `blocking=False` or inside an `on_save` callback, the first replica that is still alive writes, and no peer waits.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection
from dataclasses import dataclass

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import holders, results
from slurm_ft.core.checkpoints import HANDOVER_PREFIX
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.saves import MAX_REPEATS
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.core.timeouts import GRACE_FACTOR
from slurm_ft.core.writes import Writes
from slurm_ft.wire.protocol import FinalSave, LoadFinalModel, Turn

REPORT_LAG = 10.0
"""Seconds within which the last commits of a replica arrive."""
MAY_STILL_WRITE = RANKS_RUN | {State.BROKEN, State.CLEARING, State.LOST, State.ENDING}
"""A lost writer is replaced only once its processes are gone, because it may be writing to a URL."""


# --- Who writes, and whether a failed save is still open --------------------------------------------------------------


@dataclass(frozen=True)
class _Writer:
    """A replica that has had the turn for the save `id` since a time of the event log."""

    replica: int
    attempt: int
    id: str
    since: float


@dataclass(frozen=True)
class _Tries:
    """How the writes of one save have ended so far. `failures` is empty once a later write has succeeded."""

    has_result: bool
    failures: list[Event]

    @staticmethod
    def of(writes: Writes, id: str) -> _Tries:
        """Reads them from the run's writes. An empty `id` stands for any save."""
        has_result = id in writes.final_ids if id else bool(writes.final_ids)
        if not writes.final_error:
            return _Tries(has_result, [])
        return _Tries(has_result, [event for event in writes.final_failures if id in ("", event.data["id"])])

    @property
    def failed_attempts(self) -> list[tuple[int | None, int]]:
        """The replica and the attempt of each failure."""
        return [(event.replica, event.data["attempt"]) for event in self.failures]

    @property
    def failed_replicas(self) -> set[int | None]:
        return {event.replica for event in self.failures}

    @property
    def allows_another(self) -> bool:
        """Whether the save has failed, but not so often that it is given up."""
        return self.has_result and 0 < len(self.failures) <= MAX_REPEATS


@dataclass(frozen=True)
class _Call:
    """One request of a replica for its turn, and the run at that moment.

    Attributes:
        stalled: The replicas beside which a second writer may start.
        member_of: Returns the torchft ID of a replica.
    """

    replica: Replica
    request: FinalSave
    state: RunState
    stalled: Collection[int | None]
    member_of: Callable[[int], str | None]

    @property
    def id(self) -> str:
        """The ID of the save."""
        return self.request["id"]

    @property
    def tries(self) -> _Tries:
        return _Tries.of(self.state.writes, self.id)

    @property
    def steps(self) -> int:
        """The sync steps of the caller. It may have loaded its best checkpoint, and then names fewer."""
        return max(self.request["step"], self.replica.sync_steps)

    @property
    def is_being_stopped(self) -> bool:
        return self.state.running.get(self.replica.id) != self.request["attempt"]

    @property
    def has_failed(self) -> bool:
        """Whether the caller has tried this save, and failed."""
        return (self.replica.id, self.request["attempt"]) in self.tries.failed_attempts

    @property
    def has_failed_first(self) -> bool:
        return self.tries.failed_attempts[:1] == [(self.replica.id, self.request["attempt"])]

    def is_silent(self, number: int) -> bool:
        """Returns whether the caller says that replica `number` sends no heartbeats."""
        return self.member_of(number) in self.request["silent"]

    def is_passed_over(self, replica: Replica, id: str) -> bool:
        """Returns whether the replica's write has stalled or failed, so that the turn for `id` goes to another."""
        if replica.id in self.stalled:
            return True
        return (replica.id, replica.attempt) in _Tries.of(self.state.writes, id).failed_attempts


class _Election:
    """Owns all that the controller knows of the final saves beyond the event log. Times are those of that log.

    A script may make several final saves. Each has its own wait for a preferred writer. They share the rest, because
    the replicas end with one state, and only one of them has the turn at a time.

    After a failed write, a save stays open for as long as another replica may still write in its place.

    Attributes:
        chosen: The replica that was last given the turn.
        ending_steps: The most sync steps with which a replica has been a candidate.
    """

    def __init__(self, outage_timeout: float, clock: Callable[[], float]) -> None:
        self._outage_timeout = outage_timeout
        self._clock = clock
        self._helped_at = 0.0  # when a replica was last writing, or ready to, in place of one that has failed
        self._waiting_since: dict[str, float] = {}  # by the ID of the save
        self.chosen: _Writer | None = None
        self.ending_steps = 0

    # Updates

    def note_call(self, call: _Call) -> None:
        """Keeps a failed save open if the caller could write it, or if another replica is writing it again."""
        # However late such a caller comes, it must not leave with the state.
        could_write = call.replica.id not in call.tries.failed_replicas and call.replica.sync_steps >= self.ending_steps
        if could_write or _is_written_again(call.id, call.state):
            self._helped_at = self._clock()

    def note_participant(self, call: _Call) -> None:
        """Keeps the chosen writer's save open while it is written again. That need not be the caller's save."""
        if self.chosen and _is_written_again(self.chosen.id, call.state):
            self._helped_at = self._clock()

    def note_candidate(self, call: _Call) -> None:
        """Remembers how far a replica has trained that asks while nobody writes."""
        self.ending_steps = max(self.ending_steps, call.steps)

    def start_wait(self, id: str) -> None:
        """Starts a save's wait for a preferred writer, unless it is running."""
        self._waiting_since.setdefault(id, self._clock())

    def choose(self, call: _Call) -> None:
        self.chosen = _Writer(call.replica.id, call.replica.attempt, call.id, self._clock())

    # Queries

    def waited(self, id: str) -> float:
        """Returns the seconds since `start_wait`."""
        return self._clock() - self._waiting_since[id]

    def has_ended(self, id: str, state: RunState) -> bool:
        """Returns whether a save has succeeded, or has failed for good."""
        tries = _Tries.of(state.writes, id)
        if not tries.allows_another:
            return tries.has_result
        failed = tries.failed_replicas
        others = [other for other in state.replicas if other.id not in failed and other.state in MAY_STILL_WRITE]
        if not others:
            return True
        has_holder = any(other.sync_steps >= self.ending_steps for other in others)
        patience = self._outage_timeout if has_holder else REPORT_LAG
        waited = self._clock() - max(tries.failures[-1].t, self._helped_at)
        return waited >= patience

    def writer(self, call: _Call) -> _Writer | None:
        """Returns the replica that is writing any final save, or is about to."""
        writers = []
        if self.chosen and not self.has_ended(self.chosen.id, call.state):
            writers.append(self.chosen)
        for event in call.state.writes.open:
            if event.data.get("final") and event.replica is not None:
                writers.append(_Writer(event.replica, event.data["attempt"], event.data["id"], event.t))
        for writer in writers:
            if _may_still_write(writer, call):
                return writer
        return None


def _is_written_again(id: str, state: RunState) -> bool:
    """Returns whether a save has failed, and a final model is being written."""
    if not _Tries.of(state.writes, id).allows_another:
        return False
    return any(write.data.get("final") for write in state.writes.active(state.running))


def _may_still_write(writer: _Writer, call: _Call) -> bool:
    replica = call.state.replicas[writer.replica]
    is_alive = replica.attempt == writer.attempt and replica.state in MAY_STILL_WRITE
    return is_alive and not call.is_passed_over(replica, writer.id)


# --- Who writes next. These rules have no effects ---------------------------------------------------------------------


class _Standing(enum.Enum):
    """How the caller's state compares with that of its peers."""

    CURRENT = enum.auto()
    """It has the newest state that can still be written."""
    RESERVE = enum.auto()
    """It has resumed at the end, and can still stand in for those that have trained."""
    OUTDATED = enum.auto()
    """Its loop has ended early. If it stays, its heartbeat delays the quorums of the others."""
    AWAITS_MODEL = enum.auto()
    """It is outdated, but is about to be told where the final model is, which it can load."""


class _Claim(enum.Enum):
    """How likely it is that another replica will write before the caller."""

    NONE = enum.auto()
    WEAK = enum.auto()
    """Only a report that is still on its way could show that it will."""
    STRONG = enum.auto()


def _standing_of(call: _Call, ending_steps: int, now: float) -> _Standing:
    """Compares the caller with its peers. `ending_steps` is the most with which any replica has been a candidate."""
    ahead = [other for other in call.state.replicas if other.sync_steps > call.steps]
    is_superseded = any(other.state in RANKS_RUN for other in ahead)
    has_newer_model = bool(call.state.writes.final_writer) and bool(ahead)
    if not is_superseded and not has_newer_model:
        return _Standing.CURRENT
    if is_superseded and call.replica.committed is None:
        return _Standing.RESERVE
    if _will_get_final_model(call, ending_steps, now):
        return _Standing.AWAITS_MODEL
    return _Standing.OUTDATED


def _will_get_final_model(call: _Call, ending_steps: int, now: float) -> bool:
    """Returns whether an outdated caller is about to hear from `FinalSaves.remind_late_replica`."""
    state = call.state
    can_load = call.replica.id == 0 and call.id.startswith(HANDOVER_PREFIX)
    if not can_load or state.stop:
        return False
    was_reminded = state.first_done is not None and now - state.first_done > REPORT_LAG
    peers_are_ending = all(other.sync_steps <= ending_steps for other in state.replicas)
    return peers_are_ending and not was_reminded


def _is_kept_for_another(call: _Call, waited: float, outage_timeout: float) -> bool:
    """Returns whether a replica that should write before the caller may still ask, after `waited` seconds."""
    if call.request["is_first"] or call.state.stop:
        return False
    patience = {_Claim.WEAK: REPORT_LAG, _Claim.STRONG: max(REPORT_LAG, outage_timeout)}
    for other in call.state.replicas:
        if other.state not in RANKS_RUN or call.is_passed_over(other, call.id):
            continue
        claim = _claim_of(other, call)
        if claim is not _Claim.NONE and waited < patience[claim]:
            return True
    return False


def _claim_of(other: Replica, call: _Call) -> _Claim:
    if other.id < call.replica.id:
        return _claim_of_earlier(other, call)
    if other.id > call.replica.id:
        return _claim_of_later(other, call)
    return _Claim.NONE


def _claim_of_earlier(other: Replica, call: _Call) -> _Claim:
    """Prefers an earlier replica that has the same state.

    A script may prepare the model in its first replica alone, for example by loading the best weights after an
    evaluation.
    """
    lacks_state = call.replica.sync_steps > 0 and other.sync_steps == 0
    if lacks_state:
        return _Claim.NONE
    is_silent = other.unreachable or call.is_silent(other.id)
    if is_silent or other.sync_steps != call.replica.sync_steps:
        return _Claim.WEAK
    return _Claim.STRONG


def _claim_of_later(other: Replica, call: _Call) -> _Claim:
    """Prefers a later replica only if it may be repeating a write of the caller that has failed.

    That write may go to the path of the final model, in the background.
    """
    if call.replica.id not in call.state.writes.failed:
        return _Claim.NONE
    return _Claim.STRONG if call.state.is_writing(other) else _Claim.WEAK


# --- Answering the replicas -------------------------------------------------------------------------------------------


class FinalSaves:
    """Answers the replicas that ask whether they are to write the final model.

    `clock` is that of the event log, and `now` is from time.monotonic(). `stalled` returns the replicas beside which a
    second writer may start. `fail` saves, and ends the run because of the script's mistake.
    """

    def __init__(
        self,
        policy: Policy,
        supervisor: Supervisor,
        agents: AgentRegistry,
        training: TrainingTracker,
        hangs: HangDetector,
        clock: Callable[[], float],
        fail: Callable[[str], None],
        stalled: Callable[[], Collection[int | None]] = set,
    ) -> None:
        self._fail = fail
        self._callers: set[tuple[int, int]] = set()  # the replicas that have asked, each with its attempt
        self._stalled = stalled
        self._supervisor = supervisor
        self._agents = agents
        self._training = training
        self._hangs = hangs
        self._clock = clock
        self._write_timeout = GRACE_FACTOR * policy.hang_after if policy.hang_after else policy.save_timeout
        self._outage_timeout = policy.outage_timeout
        self._election = _Election(policy.outage_timeout, clock)

    @property
    def _state(self) -> RunState:
        return self._supervisor.state

    def observe(self, event: Event) -> None:
        if event.kind is Kind.ROLLED_BACK:  # the training will end again, with saves of the same IDs
            self._election = _Election(self._outage_timeout, self._clock)

    def turn(self, number: int, request: FinalSave, now: float) -> Turn:
        """Handles a replica's call of the final save, and tells it whether to write, wait, leave or fail."""
        is_interrupted = bool(self._state.stop) or self._state.has_sigterm_of_its_job(self._state.replicas[number])
        if request.get("is_implied") and is_interrupted:  # that may be why the script has left its loop
            return "leave"
        self._supervisor.flush_all_commits()
        call = _Call(self._state.replicas[number], request, self._state, self._stalled(), self._member_of)
        self._election.note_call(call)
        self._callers.add((number, request["attempt"]))
        if self._election.has_ended(call.id, call.state):
            # Only one raises its error. If all did, the run would restart and train to the same failure again.
            return "fail" if call.has_failed_first else "leave"
        if call.is_being_stopped:
            return "wait"
        self._hangs.excuse(number, now)
        return self._answer_participant(call)

    def _answer_participant(self, call: _Call) -> Turn:
        """Answers a running replica whose save is still open."""
        self._election.note_participant(call)
        writer = self._election.writer(call)
        if writer is None:
            return self._answer_candidate(call)
        if writer.replica == call.replica.id:
            return "write" if writer.id == call.id else "wait"
        self._fail_if_hung(writer, call)
        return "wait"

    def _answer_candidate(self, call: _Call) -> Turn:
        """Answers a replica while nobody writes. It gets the turn, unless a better writer exists or may come."""
        if call.has_failed:
            return "wait"
        if self._agents.missing:  # an earlier controller may have chosen one of those
            return "wait"
        election = self._election
        election.note_candidate(call)
        if other := self._goes_on_without(call):
            if not call.state.has_sigterm_of_its_job(call.replica):
                self._fail(results.describe_parting(call.replica, other))
            return "leave"
        match _standing_of(call, election.ending_steps, self._clock()):
            case _Standing.RESERVE:
                return "wait"
            case _Standing.OUTDATED:
                return "leave"
            case _Standing.AWAITS_MODEL:
                election.start_wait(call.id)
                return "wait" if election.waited(call.id) < self._outage_timeout else "leave"
            case _Standing.CURRENT:
                election.start_wait(call.id)
                waited = election.waited(call.id)
                if call.request.get("is_implied") and self._awaits_peers(call, waited):
                    return "wait"
                if _is_kept_for_another(call, waited, self._outage_timeout):
                    return "wait"
                self._give_turn(call)
                return "write"

    def _yet_to_ask(self, call: _Call) -> list[Replica]:
        """Returns the training replicas that have not come to a final save."""
        training = [other for other in call.state.replicas if other.state is State.TRAINING]
        return [other for other in training if (other.id, other.attempt) not in self._callers]

    def _awaits_peers(self, call: _Call, waited: float) -> bool:
        """Returns whether a replica with the caller's state may yet leave its loop. Its commits may be on their way."""
        return any(
            waited <= (self._outage_timeout if other.sync_steps >= call.steps else REPORT_LAG)
            for other in self._yet_to_ask(call)
        )

    def _goes_on_without(self, call: _Call) -> Replica | None:
        """Returns a replica that trains on, although the caller's script has ended its `optimizer.steps`."""
        state = call.state
        is_ending_anyway = bool(state.stop) or state.training_is_finished or bool(state.writes.final_writer)
        if not state.uses_steps or is_ending_anyway or call.replica.committed is None:
            return None
        self._election.start_wait(call.id)
        are_reports_current = self._election.waited(call.id) > REPORT_LAG
        for other in self._yet_to_ask(call):
            is_level = other.sync_steps >= call.steps
            asks_for_next_quorum = is_level and are_reports_current and self._hangs.all_ranks_wait(other)
            if asks_for_next_quorum or (call.request.get("is_implied") and results.has_parted(call.replica, other)):
                return other
        return None

    def _give_turn(self, call: _Call) -> None:
        previous = self._election.chosen
        if previous and previous.id == call.id and previous.replica != call.replica.id:
            self._supervisor.note(f"replica {call.replica.id} writes the final model for replica {previous.replica}")
        self._election.choose(call)

    def _fail_if_hung(self, writer: _Writer, call: _Call) -> None:
        """Fails a writer that is frozen, cut off or stuck."""
        seconds = self._clock() - writer.since
        has_joined = call.state.replicas[writer.replica].committed is not None  # or it has sent no heartbeat yet
        is_silent = has_joined and call.is_silent(writer.replica)
        is_hung = is_silent or seconds > self._write_timeout
        if is_hung and writer.replica in call.state.running:
            what = f"hang: the final model was not written within {seconds:.0f} s"
            attempt = writer.attempt
            self._supervisor.record(Kind.RANK_FAILED, writer.replica, attempt=attempt, rank=None, what=what, hung=True)

    def remind_late_replica(self) -> None:
        """Names the final model to a replica 0 that lacks it. This is repeated, since its ranks may still start."""
        first = self._state.replicas[0]
        if model := holders.final_model_for(first, self._state):
            command = LoadFinalModel(
                type="load_final_model",
                paths=list(model.paths),
                sync_steps=model.sync_steps,
                writer=self._member_of(model.writer) or f"replica_{model.writer}",
            )
            self._agents.send_to_replica(first, command)

    def _member_of(self, number: int) -> str | None:
        return self._training.progress.of(number).member
