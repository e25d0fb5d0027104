"""Replaces the writer of a checkpoint that does not end.

A write is *overdue* after the longest of the `save` timeout, ten times `--hang-after`, and three times the duration of
recent checkpoints. Its replica is restarted as hung, and the limit doubles in case the storage is merely slow. The run
logs a note instead if no peer trains with the same state, if the script's own code writes, or with `--hang-after 0`.

stalled_writes.py handles the writes of a stop and of the final model.
"""

from __future__ import annotations

from collections.abc import Callable

from slurm_ft.core import holders
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Kind
from slurm_ft.core.save_time import SaveTime
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.timeouts import GRACE_FACTOR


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
