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

With `blocking=False` or inside an `on_save` callback, the first replica that is still alive writes, and no peer waits.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from slurm_ft.controller.agents import Peers
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import holders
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


@dataclass(frozen=True)
class _Writer:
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


class _Handover:
    """Keeps a save open after a failed write, for as long as another replica may still write in its place.

    Attributes:
        ending_steps: The most sync steps with which a replica has asked for its turn.
    """

    def __init__(self, outage_timeout: float, clock: Callable[[], float]) -> None:
        self._outage_timeout = outage_timeout
        self._clock = clock
        self._helped_at = 0.0  # when a replica was last writing, or ready to, in place of one that has failed
        self.ending_steps = 0

    def extend_for_caller(self, replica: Replica, tries: _Tries) -> None:
        """Restarts the wait if the replica could write. However late it comes, it must not leave with the state."""
        if replica.id not in tries.failed_replicas and replica.sync_steps >= self.ending_steps:
            self._helped_at = self._clock()

    def extend_while_writing(self, tries: _Tries, state: RunState) -> None:
        """Restarts the wait if the save has failed, and a final model is being written again."""
        if tries.allows_another and any(write.data.get("final") for write in state.writes.active(state.running)):
            self._helped_at = self._clock()

    def has_ended(self, tries: _Tries, state: RunState) -> bool:
        """Returns whether a save has succeeded, or has failed for good."""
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


class FinalSaves:
    """Answers the replicas that ask whether they are to write the final model.

    `clock` is that of the event log, and `now` is from time.monotonic(). `stalled` returns the replicas beside which a
    second writer may start.
    """

    def __init__(
        self,
        policy: Policy,
        supervisor: Supervisor,
        peers: Peers,
        training: TrainingTracker,
        hangs: HangDetector,
        clock: Callable[[], float],
        stalled: Callable[[], Collection[int | None]] = set,
    ) -> None:
        self._stalled = stalled
        self._supervisor = supervisor
        self._peers = peers
        self._training = training
        self._hangs = hangs
        self._clock = clock
        self._write_timeout = GRACE_FACTOR * policy.hang_after if policy.hang_after else policy.save_timeout
        self._outage_timeout = policy.outage_timeout
        self._chosen: _Writer | None = None
        self._waiting_since: dict[str, float] = {}  # by the ID of the save
        self._handover = _Handover(policy.outage_timeout, clock)

    @property
    def _state(self) -> RunState:
        return self._supervisor.state

    def turn(self, number: int, request: FinalSave, now: float) -> Turn:
        """Tells a replica that has called the final save whether to write, wait, leave or fail."""
        self._supervisor.flush_all_commits()
        state = self._state
        replica = state.replicas[number]
        tries = _Tries.of(state.writes, request["id"])
        self._handover.extend_for_caller(replica, tries)
        self._handover.extend_while_writing(tries, state)

        failed = tries.failed_attempts
        asking = number, request["attempt"]
        if self._handover.has_ended(tries, state):
            # Only one raises its error. If all did, the run would restart and train to the same failure again.
            has_failed_first = bool(failed) and failed[0] == asking
            return "fail" if has_failed_first else "leave"
        if state.running.get(number) != request["attempt"]:
            return "wait"  # it is being stopped
        self._hangs.excuse(number, now)
        if self._chosen:  # it may have been chosen for another save
            self._handover.extend_while_writing(_Tries.of(state.writes, self._chosen.id), state)

        writer = self._writer()
        if writer is None:
            if asking in failed:
                return "wait"
            return self._offer(replica, request)
        if writer.replica == number:
            return "write" if writer.id == request["id"] else "wait"
        self._check(writer, request["silent"])
        return "wait"

    def remind_late_replica(self) -> None:
        """Names the final model to a replica 0 that lacks it. This is repeated, since its ranks may still start."""
        first = self._state.replicas[0]
        if model := holders.final_model_for(first, self._state):
            command = LoadFinalModel(
                type="load_final_model",
                paths=list(model.paths),
                sync_steps=model.sync_steps,
                writer=self._training.progress.of(model.writer).member or f"replica_{model.writer}",
            )
            self._peers.send_to_replica(first, command)

    # Who writes now

    def _writer(self) -> _Writer | None:
        """Returns the replica that is writing, or is about to."""
        state = self._state
        candidates = []
        if self._chosen and not self._handover.has_ended(_Tries.of(state.writes, self._chosen.id), state):
            candidates.append(self._chosen)
        for event in state.writes.open:
            if event.data.get("final") and event.replica is not None:
                candidates.append(_Writer(event.replica, event.data["attempt"], event.data["id"], event.t))
        for candidate in candidates:
            if self._may_still_write(candidate):
                return candidate
        return None

    def _may_still_write(self, writer: _Writer) -> bool:
        replica = self._state.replicas[writer.replica]
        is_alive = replica.attempt == writer.attempt and replica.state in MAY_STILL_WRITE
        return is_alive and not self._is_passed_over(replica, writer.id)

    def _is_passed_over(self, replica: Replica, id: str) -> bool:
        """Returns whether the replica's write has stalled or failed, so that the turn goes to another."""
        if replica.id in self._stalled():
            return True
        return (replica.id, replica.attempt) in _Tries.of(self._state.writes, id).failed_attempts

    def _check(self, writer: _Writer, silent: list[str]) -> None:
        """Fails a writer that is frozen, cut off or stuck. `silent` has the torchft IDs that send no heartbeats."""
        seconds = self._clock() - writer.since
        has_joined = self._state.replicas[writer.replica].committed is not None  # or it has sent no heartbeat yet
        is_silent = has_joined and self._training.progress.of(writer.replica).member in silent
        is_hung = is_silent or seconds > self._write_timeout
        if is_hung and writer.replica in self._state.running:
            what = f"hang: the final model was not written within {seconds:.0f} s"
            attempt = writer.attempt
            self._supervisor.record(Kind.RANK_FAILED, writer.replica, attempt=attempt, rank=None, what=what, hung=True)

    # Who writes next

    def _offer(self, replica: Replica, request: FinalSave) -> Turn:
        """Answers a replica while nobody writes. It gets the turn, unless a better writer exists or may come."""
        state = self._state
        if self._peers.missing:  # an earlier controller may have chosen one of those
            return "wait"
        own_steps = max(request["step"], replica.sync_steps)  # it may have loaded its best checkpoint
        self._handover.ending_steps = max(self._handover.ending_steps, own_steps)

        ahead = [other for other in state.replicas if other.sync_steps > own_steps]
        is_superseded = any(other.state in RANKS_RUN for other in ahead)
        has_newer_model = bool(state.writes.final_writer) and bool(ahead)
        if is_superseded and replica.committed is None:
            return "wait"  # it has resumed at the end, and can still stand in for those that have trained
        if is_superseded or has_newer_model:
            return self._answer_outdated(replica, request)

        self._start_wait(request["id"])
        if self._is_kept_for_another(replica, request):
            return "wait"
        self._choose(replica, request["id"])
        return "write"

    def _answer_outdated(self, replica: Replica, request: FinalSave) -> Turn:
        """Answers a replica whose loop has ended early. If it stays, its heartbeat delays the quorums of the others."""
        if not self._will_get_final_model(replica, request):
            return "leave"
        self._start_wait(request["id"])
        return "wait" if self._waited(request["id"]) < self._outage_timeout else "leave"

    def _is_kept_for_another(self, replica: Replica, request: FinalSave) -> bool:
        """Returns whether a replica that should write before this one may still ask for its turn."""
        state = self._state
        if request["is_first"] or state.stop:
            return False
        waited = self._waited(request["id"])
        live = [other for other in state.replicas if other.state in RANKS_RUN]
        able = [other for other in live if not self._is_passed_over(other, request["id"])]
        return any(self._is_awaited(other, replica, request, waited) for other in able)

    def _choose(self, replica: Replica, id: str) -> None:
        previous = self._chosen
        if previous and previous.id == id and previous.replica != replica.id:
            self._supervisor.note(f"replica {replica.id} writes the final model for replica {previous.replica}")
        self._chosen = _Writer(replica.id, replica.attempt, id, self._clock())

    def _start_wait(self, id: str) -> None:
        """Starts the timer of a save, unless it is running."""
        self._waiting_since.setdefault(id, self._clock())

    def _waited(self, id: str) -> float:
        return self._clock() - self._waiting_since[id]

    def _will_get_final_model(self, replica: Replica, request: FinalSave) -> bool:
        """Returns whether a replica whose loop has ended early is about to hear from `remind_late_replica`."""
        state = self._state
        can_load = replica.id == 0 and request["id"].startswith(HANDOVER_PREFIX)
        if not can_load or state.stop:
            return False
        was_reminded = state.first_done is not None and self._clock() - state.first_done > REPORT_LAG
        peers_are_ending = all(other.sync_steps <= self._handover.ending_steps for other in state.replicas)
        return peers_are_ending and not was_reminded

    def _is_awaited(self, other: Replica, replica: Replica, request: FinalSave, waited: float) -> bool:
        """Returns whether the turn is kept for `other`, although `replica` asks for it.

        A script may prepare the model in its first replica alone, for example by loading the best weights after an
        evaluation.
        """
        may_write_in_its_place = other.id > replica.id and replica.id in self._state.writes.failed
        lacks_state = replica.sync_steps > 0 and other.sync_steps == 0
        if may_write_in_its_place:  # possibly to the path of the final model, in the background
            is_worth_waiting = self._state.is_writing(other)
        elif other.id >= replica.id or lacks_state:
            return False
        else:
            is_silent = other.unreachable or self._training.progress.of(other.id).member in request["silent"]
            is_worth_waiting = other.sync_steps == replica.sync_steps and not is_silent
        if waited < REPORT_LAG:
            return True
        return is_worth_waiting and waited < self._outage_timeout
