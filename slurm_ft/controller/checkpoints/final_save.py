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
trains on instead, the run saves and fails.

With `blocking=False` or inside an `on_save` callback, the first replica that is still alive writes, and no peer waits.

final_election.py keeps the state of this choice, and final_candidates.py has the rules for who writes next.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.checkpoints.final_candidates import Standing, is_kept_for_another, standing_of
from slurm_ft.controller.checkpoints.final_election import REPORT_LAG, Call, Election, Writer
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import holders, results
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.timeouts import GRACE_FACTOR
from slurm_ft.wire.protocol import FinalSave, LoadFinalModel, Turn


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
        self._election = Election(policy.outage_timeout, clock)

    @property
    def _state(self) -> RunState:
        return self._supervisor.state

    def turn(self, number: int, request: FinalSave, now: float) -> Turn:
        """Handles a replica's call of the final save, and tells it whether to write, wait, leave or fail."""
        if request.get("is_implied") and self._state.stop:  # the script may have left its loop because of the stop
            return "leave"
        self._supervisor.flush_all_commits()
        call = Call(self._state.replicas[number], request, self._state, self._stalled(), self._member_of)
        self._election.note_call(call)
        self._callers.add((number, request["attempt"]))
        if self._election.has_ended(call.id, call.state):
            # Only one raises its error. If all did, the run would restart and train to the same failure again.
            return "fail" if call.has_failed_first else "leave"
        if call.is_being_stopped:
            return "wait"
        self._hangs.excuse(number, now)
        return self._answer_participant(call)

    def _answer_participant(self, call: Call) -> Turn:
        """Answers a running replica whose save is still open."""
        self._election.note_participant(call)
        writer = self._election.writer(call)
        if writer is None:
            return self._answer_candidate(call)
        if writer.replica == call.replica.id:
            return "write" if writer.id == call.id else "wait"
        self._fail_if_hung(writer, call)
        return "wait"

    def _answer_candidate(self, call: Call) -> Turn:
        """Answers a replica while nobody writes. It gets the turn, unless a better writer exists or may come."""
        if call.has_failed:
            return "wait"
        if self._agents.missing:  # an earlier controller may have chosen one of those
            return "wait"
        election = self._election
        election.note_candidate(call)
        if other := self._goes_on_without(call):
            self._fail(results.describe_parting(call.replica, other))
            return "leave"
        match standing_of(call, election.ending_steps, self._clock()):
            case Standing.RESERVE:
                return "wait"
            case Standing.OUTDATED:
                return "leave"
            case Standing.AWAITS_MODEL:
                election.start_wait(call.id)
                return "wait" if election.waited(call.id) < self._outage_timeout else "leave"
            case Standing.CURRENT:
                election.start_wait(call.id)
                waited = election.waited(call.id)
                if call.request.get("is_implied") and self._awaits_peers(call, waited):
                    return "wait"
                if is_kept_for_another(call, waited, self._outage_timeout):
                    return "wait"
                self._give_turn(call)
                return "write"

    def _yet_to_ask(self, call: Call) -> list[Replica]:
        """Returns the training replicas that have not come to a final save."""
        training = [other for other in call.state.replicas if other.state is State.TRAINING]
        return [other for other in training if (other.id, other.attempt) not in self._callers]

    def _awaits_peers(self, call: Call, waited: float) -> bool:
        """Returns whether a replica with the caller's state may yet leave its loop. Its commits may be on their way."""
        return any(
            waited <= (self._outage_timeout if other.sync_steps >= call.steps else REPORT_LAG)
            for other in self._yet_to_ask(call)
        )

    def _goes_on_without(self, call: Call) -> Replica | None:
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

    def _give_turn(self, call: Call) -> None:
        previous = self._election.chosen
        if previous and previous.id == call.id and previous.replica != call.replica.id:
            self._supervisor.note(f"replica {call.replica.id} writes the final model for replica {previous.replica}")
        self._election.choose(call)

    def _fail_if_hung(self, writer: Writer, call: Call) -> None:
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
