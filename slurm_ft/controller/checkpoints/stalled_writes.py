"""Gets a checkpoint written whose writer makes no progress, or does not end.

At a stop and for the final model, a second writer starts beside a stalled one.

During a stop, a write is *stalled* if a rank's storage has taken no data for the longest of a third of `--save-within`,
the duration of recent checkpoints, and the time for which the write had advanced. That may be the stop's write or an
earlier write. Without a stop, `--hang-after` replaces the first of these times. The stalled replica is killed only if
it is blocked in the write while its peers wait for a quorum, or if a peer has written the final model.

Any other writer is replaced once it is overdue.

A write is *overdue* after the longest of the `save` timeout, ten times `--hang-after`, and three times the duration of
recent checkpoints. Its replica is restarted as hung, and the limit doubles in case the storage is merely slow. The run
logs a note instead if no peer trains with the same state, if the script's own code writes, or with `--hang-after 0`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.save_requests import save_request
from slurm_ft.core import holders, saves
from slurm_ft.core.checkpoints import SHARED, Index
from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.request_ids import BY_REPLICA, named_writer
from slurm_ft.core.save_time import SaveTime
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.timeouts import GRACE_FACTOR

QUORUM_WAIT = 8.0
"""Seconds for the peers to go on without a replica that is blocked in its write."""


@dataclass(frozen=True)
class _Stall:
    """Which replicas are in a stalled write at one check, and what their peers can do about it."""

    state: RunState
    stalled: set[int | None]

    @property
    def peers(self) -> list[Replica]:
        """The replicas that have the state and whose writes have not stalled."""
        return [peer for peer in self.state.replicas if peer.is_donor and peer.id not in self.stalled]

    @property
    def is_obsolete(self) -> bool:
        """Whether the training is over, and a replica has written the final model."""
        has_final_model = bool(self.state.writes.final_writer) and not self.state.writes.final_error
        return has_final_model and bool(self.state.left or self.state.training_is_finished)

    def affects(self, save: saves.PendingSave) -> bool:
        """Returns whether a write has stalled, or the request has already been passed to another writer."""
        return bool(self.stalled) or BY_REPLICA in save.id

    @property
    def lacks_writer(self) -> bool:
        """Whether a peer could write in place of a stalled replica, but none does."""
        if not self.stalled or not self.peers:
            return False
        return not any(self.state.is_writing(peer) for peer in self.peers)

    def may_ask_another(self, save: saves.PendingSave) -> bool:
        """Returns whether the request may be repeated, and no peer that it names has yet to answer."""
        named = named_writer(save.id)
        is_pending = any(peer.id == named and save.awaits(peer.id) for peer in self.peers)
        return not is_pending and save.repeats <= saves.MAX_REPEATS

    def best_writer(self, save: saves.PendingSave) -> Replica:
        """Returns the most promising of the peers."""
        named = named_writer(save.id)
        recent = max(peer.sync_steps for peer in self.peers) - 1  # the report of a commit may be on its way

        def drawbacks(peer: Replica) -> tuple[bool, bool, bool]:
            return peer.id in self.state.writes.failed, peer.id == named, peer.sync_steps < recent

        return min(self.peers, key=drawbacks)


@dataclass
class StalledWrites:
    """Marks writes as stalled, and has a peer write instead.

    The first one goes on, because it may only be slow, and the first to finish counts. Ranks report their waits only
    for writes that may overlap (train/recovery/drafts.py), so URLs and a script's own writes never get here.
    """

    policy: Policy
    index: Index
    supervisor: Supervisor
    waits_for_quorum: Callable[[Replica], bool]
    _stalled: list[Event] = field(default_factory=list)  # their starts

    def replicas(self) -> set[int | None]:
        """Returns the replicas that are still in a write which has stalled."""
        state = self.supervisor.state
        return {write.replica for write in state.writes.active(state.running) if write in self._stalled}

    def on_wait(self, number: int, attempt: int, seconds: float, now: float) -> None:
        """Marks the write of replica `number` as stalled if a rank has waited too many `seconds` for the storage."""
        state = self.supervisor.state
        has_peers = state.uses_torchft and len(state.replicas) > 1
        if not has_peers or number not in state.running:
            return
        stalled = self.replicas()
        # With more, the file server itself has stalled, and further writers would only add to its load.
        if number in stalled or len(stalled) >= saves.MAX_REPEATS:
            return
        writes = state.writes.active({number: attempt})
        if writes and seconds > self._patience(now - writes[0].t):
            self._stalled.append(writes[0])
            self.supervisor.note(f"replica {number}: its write has made no progress for {seconds:.0f} s")

    def _patience(self, age: float) -> float:
        """Returns for how long a write that began `age` seconds ago may make no progress.

        That is at least as long as a whole write usually takes, and as long as this one had advanced before.
        """
        policy = self.policy
        if self.supervisor.state.stop:
            least = policy.save_within / 3  # a stop allows for three writes, so this leaves time for the second writer
        elif policy.hang_after:
            least = policy.hang_after
        else:
            least = policy.save_timeout
        usual = SaveTime(policy, self.index, syncs_early=False).write_seconds
        return max(least, usual, age / 2)

    def check(self, now: float) -> None:
        state = self.supervisor.state
        stall = _Stall(state, self.replicas())
        if stall.is_obsolete:
            self._fail(stall, state.replicas, "a peer has written the final model")
        elif state.stop and state.save and stall.affects(state.save):
            self._check_stop(stall, state.save, now)
        elif self.policy.hang_after and stall.stalled:  # the peers' own timeouts would end the last healthy holders
            self._free_quorum(stall)

    def _check_stop(self, stall: _Stall, save: saves.PendingSave, now: float) -> None:
        """Ends the request of a stop once any writer has finished. Until then, sees to it that a peer writes."""
        newest = self.index.newest(SHARED)
        if newest and newest.id and save.id.startswith(newest.id):
            outcome = saves.SaveResult(True, "written although a replica's write had stalled", newest.step, newest.path)
            self.supervisor.record(Kind.SAVE_ENDED, id=save.id, **outcome.data)
            return
        if not stall.lacks_writer:
            return
        if stall.may_ask_another(save):
            self._ask_another_writer(stall, save, now)
        elif now - save.began > QUORUM_WAIT:
            self._free_quorum(stall)

    def _ask_another_writer(self, stall: _Stall, save: saves.PendingSave, now: float) -> None:
        """Repeats the request, and names a peer as its writer."""
        best = stall.best_writer(save)
        request = save_request(stall.state, save.why, round(save.due - now, 1))
        request |= {"id": f"{save.id}{BY_REPLICA}{best.id}", "repeats": save.repeats + 1}
        self.supervisor.record(Kind.SAVE_REQUESTED, **request)

    def _free_quorum(self, stall: _Stall) -> None:
        """Fails the replicas that are blocked in a stalled write, if all their peers wait for a quorum."""
        state = stall.state
        peers = stall.peers
        if peers and all(map(self.waits_for_quorum, peers)):
            blocked = [each for each in state.replicas if each.writing and not holders.is_last_holder(each, state)]
            self._fail(stall, blocked, "its peers wait for it")

    def _fail(self, stall: _Stall, candidates: Iterable[Replica], why: str) -> None:
        for each in candidates:
            if each.id in stall.stalled:
                what = f"hang: its write makes no progress, and {why}"
                self.supervisor.record(Kind.RANK_FAILED, each.id, attempt=each.attempt, rank=None, what=what, hung=True)


class HungWrites:
    """Times background writes. Their replicas keep training, and no periodic checkpoint is requested until they end.

    The writer is restarted rather than passed over, because its next write would wait for this one.
    """

    def __init__(self, policy: Policy, index: Index, record: RecordEvent, note: Callable[[str], None]) -> None:
        self._hang_after = policy.hang_after
        self._estimate = SaveTime(policy, index, syncs_early=False)
        self._record = record
        self._note = note
        self._least_timeout = GRACE_FACTOR * policy.hang_after  # that of a write which blocks the training
        self._noted: set[tuple[int, float]] = set()  # the replica and the start of its write

    def check(self, state: RunState, now: float) -> None:
        writes = [write for write in state.writes.active(state.running) if not write.data.get("final")]
        if not writes or state.stop:
            return
        timeout = max(self._estimate.write_timeout, self._least_timeout)
        for write in writes:
            writer = state.replica_of(write)
            if writer is None or now - write.t <= timeout:
                continue
            what = f"the checkpoint of step {write.data['step']} was not written within {timeout:.0f} s"
            is_our_code = bool(write.data.get("files"))  # a script may just have omitted saved()
            if is_our_code and self._may_restart(writer, state):
                self._least_timeout = 2 * timeout  # so that storage which is merely slow gets enough time in the end
                what = f"hang: {what}"
                self._record(Kind.RANK_FAILED, writer.id, attempt=writer.attempt, rank=None, what=what, hung=True)
                return
            if (writer.id, write.t) not in self._noted:
                self._noted.add((writer.id, write.t))
                self._note(f"replica {writer.id}: {what}; periodic checkpoints wait for it, so check the storage")

    def _may_restart(self, writer: Replica, state: RunState) -> bool:
        """Returns whether hang detection is on, and a peer trains on with the writer's state."""
        if not self._hang_after or not state.uses_torchft or state.first_done is not None:
            return False
        peer_trains = any(peer.state is State.TRAINING and peer.id != writer.id for peer in state.replicas)
        return peer_trains and not holders.is_last_holder(writer, state)
