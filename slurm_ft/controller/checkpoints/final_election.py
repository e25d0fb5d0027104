"""Remembers who writes the final model, and whether a failed save is still open. final_save.py acts on it."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from slurm_ft.core.events import Event
from slurm_ft.core.saves import MAX_REPEATS
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.core.writes import Writes
from slurm_ft.wire.protocol import FinalSave

REPORT_LAG = 10.0
"""Seconds within which the last commits of a replica arrive."""
MAY_STILL_WRITE = RANKS_RUN | {State.BROKEN, State.CLEARING, State.LOST, State.ENDING}
"""A lost writer is replaced only once its processes are gone, because it may be writing to a URL."""


@dataclass(frozen=True)
class Writer:
    """A replica that has had the turn for the save `id` since a time of the event log."""

    replica: int
    attempt: int
    id: str
    since: float


@dataclass(frozen=True)
class Tries:
    """How the writes of one save have ended so far. `failures` is empty once a later write has succeeded."""

    has_result: bool
    failures: list[Event]

    @staticmethod
    def of(writes: Writes, id: str) -> Tries:
        """Reads them from the run's writes. An empty `id` stands for any save."""
        has_result = id in writes.final_ids if id else bool(writes.final_ids)
        if not writes.final_error:
            return Tries(has_result, [])
        return Tries(has_result, [event for event in writes.final_failures if id in ("", event.data["id"])])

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
class Call:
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
    def tries(self) -> Tries:
        return Tries.of(self.state.writes, self.id)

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
        return (replica.id, replica.attempt) in Tries.of(self.state.writes, id).failed_attempts


class Election:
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
        self.chosen: Writer | None = None
        self.ending_steps = 0

    # Updates

    def note_call(self, call: Call) -> None:
        """Keeps a failed save open if the caller could write it, or if another replica is writing it again."""
        # However late such a caller comes, it must not leave with the state.
        could_write = call.replica.id not in call.tries.failed_replicas and call.replica.sync_steps >= self.ending_steps
        if could_write or _is_written_again(call.id, call.state):
            self._helped_at = self._clock()

    def note_participant(self, call: Call) -> None:
        """Keeps the chosen writer's save open while it is written again. That need not be the caller's save."""
        if self.chosen and _is_written_again(self.chosen.id, call.state):
            self._helped_at = self._clock()

    def note_candidate(self, call: Call) -> None:
        """Remembers how far a replica has trained that asks while nobody writes."""
        self.ending_steps = max(self.ending_steps, call.steps)

    def start_wait(self, id: str) -> None:
        """Starts a save's wait for a preferred writer, unless it is running."""
        self._waiting_since.setdefault(id, self._clock())

    def choose(self, call: Call) -> None:
        self.chosen = Writer(call.replica.id, call.replica.attempt, call.id, self._clock())

    # Queries

    def waited(self, id: str) -> float:
        """Returns the seconds since `start_wait`."""
        return self._clock() - self._waiting_since[id]

    def has_ended(self, id: str, state: RunState) -> bool:
        """Returns whether a save has succeeded, or has failed for good."""
        tries = Tries.of(state.writes, id)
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

    def writer(self, call: Call) -> Writer | None:
        """Returns the replica that is writing any final save, or is about to."""
        writers = []
        if self.chosen and not self.has_ended(self.chosen.id, call.state):
            writers.append(self.chosen)
        for event in call.state.writes.open:
            if event.data.get("final") and event.replica is not None:
                writers.append(Writer(event.replica, event.data["attempt"], event.data["id"], event.t))
        for writer in writers:
            if _may_still_write(writer, call):
                return writer
        return None


def _is_written_again(id: str, state: RunState) -> bool:
    """Returns whether a save has failed, and a final model is being written."""
    if not Tries.of(state.writes, id).allows_another:
        return False
    return any(write.data.get("final") for write in state.writes.active(state.running))


def _may_still_write(writer: Writer, call: Call) -> bool:
    replica = call.state.replicas[writer.replica]
    is_alive = replica.attempt == writer.attempt and replica.state in MAY_STILL_WRITE
    return is_alive and not call.is_passed_over(replica, writer.id)
