"""The course of `ReplicatedOptimizer.save`: choosing the one replica that writes, and reporting its write.

All replicas call `save` with equal states. Usually the first up-to-date member of the last quorum writes. A blocking
final save has a *handover* instead: all replicas wait, and the controller gives the turn to another replica if the
writer is lost or fails (../final_save.py). In a script's other blocking saves, the replicas stand by without the
controller (standby.py). checkpoints.py has the write itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path

from torch.distributed.checkpoint import CheckpointException

from slurm_ft.core.request_ids import named_writer
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.recovery.last_save import holds_later_step
from slurm_ft.train.recovery.saver import local_saver
from slurm_ft.train.replicas import final_save, survivors
from slurm_ft.train.replicas.optimizer import standby
from slurm_ft.train.replicas.optimizer.checkpoints import OptimizerCheckpoints
from slurm_ft.train.replicas.optimizer.step import Step
from slurm_ft.train.runtime import managers
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.runtime.rank_info import RankInfo

_final_saves = Counter[int]()
"""How many this process has begun at each step. A script may run several trainings."""


class Save:
    """One call of `ReplicatedOptimizer.save`. All ranks of the replica run it together.

    A final save `is_implied` if the script has only left its loop. It may have done so to end a job that is being
    stopped, or without its peers, so the controller may call that save off.
    """

    def __init__(
        self,
        sync: Step,
        checkpoints: OptimizerCheckpoints,
        folder: str,
        blocking: bool,
        final: bool,
        is_implied: bool = False,
    ) -> None:
        self._is_implied = is_implied
        self._sync = sync
        self._checkpoints = checkpoints
        self._folder = folder
        self._blocking = blocking
        self._final = final
        self._saver = local_saver()
        self._request = self._saver.answering if self._saver else ""  # the ID of the request that this save answers
        self._written = Future[bool]()  # False if this replica has left the write to another
        self._handover_id: str | None = None  # equal in all replicas

    def run(self, before_write: Callable[[], None] | None = None) -> None:
        """Calls `before_write` and writes the checkpoint, if it is this replica's turn."""
        missed_end = self._sync.missed_end
        if self._has_handover():
            self._handover_id = _next_handover_id(self._sync.current_step())
        self._sync.failed_writes.track(self._folder, self._written, is_requested=bool(self._request))
        has_turn = self._has_turn()
        if self._is_implied and not has_turn:
            return
        if self._final:
            missed_end.check()

        if not has_turn or missed_end.is_final_model(self._folder):
            self._written.set_result(False)
            self._report_to_saver()
            if self._final:
                missed_end.load_final_model(self._folder)
            return
        if before_write is not None:
            before_write()
        if self._handover_id is not None:
            # The phase ends before the report, or a kill between the two would count as a torn model.
            self._written.add_done_callback(lambda _: report_phase("train"))
        self._report_to_saver()
        self._write()

    def _has_turn(self) -> bool:
        """Returns whether this replica is to write. With a handover, it waits until that is decided."""
        if self._handover_id is not None:
            return self._wait_for_turn(self._handover_id, "write")
        return self._is_writer()

    def _report_to_saver(self) -> None:
        if self._saver is not None:
            step = self._sync.current_step()
            self._saver.track(step, self._folder, self._written, self._final, self._handover_id or "")

    def _write(self) -> None:
        report_phase("checkpoint")
        ended_total = self._sync.loop_total if self._final else None
        try:
            with self._sync.state.marked_as_end(ended_total):
                self._checkpoints.write(self._folder, self._blocking, self._written)
        except BaseException as failure:
            self._written.set_exception(failure)
            if not self._hand_over(failure):
                raise
        report_phase("train")

    # -- with a handover

    def _has_handover(self) -> bool:
        """Returns whether the replicas wait for each other in this save."""
        asks_controller = final_save.can_ask_controller() if self._is_implied else final_save.has_handover()
        if not (self._final and self._blocking and asks_controller):
            return False
        if self._request:  # a request reaches the replicas at different steps
            return False
        return self._sync.active_preview() is None

    def _hand_over(self, failure: BaseException) -> bool:
        """Lets the peers try after this replica's write has failed. Returns False if the error is to be raised."""
        reaches_all_ranks = isinstance(failure, CheckpointException)
        if self._handover_id is None or not reaches_all_ranks:
            return False
        must_fail = self._wait_for_turn(self._handover_id, "fail")
        return not must_fail

    def _wait_for_turn(self, handover_id: str, awaited: str) -> bool:
        """Returns True if this replica gets the `awaited` turn, or False once it is no longer needed."""
        manager = self._sync.manager
        ahead = self._writers_ahead() if manager.last_quorum else None
        member = ManagerView(manager).replica_id
        step = self._sync.current_step()
        return collectives.replica().broadcast_patiently(
            lambda: final_save.wait_for_controller(handover_id, step, member, ahead, awaited, self._is_implied)
        )

    # -- without a handover

    def _is_writer(self) -> bool:
        if self._sync.active_preview():  # the peers have a newer state
            return False
        if self._final and self._sync.manager.last_quorum is None:
            # It has resumed at the last step, so no quorum has chosen a writer.
            return RankInfo.from_environ().replica == 0
        ahead = self._writers_ahead()
        if ahead is not None and "://" not in self._folder:
            writer = named_writer(self._request)
            if writer is not None:
                return writer == RankInfo.from_environ().replica
        is_next = collectives.replica().broadcast_patiently(lambda: self._is_next(ahead))
        return is_next and self._sync.current_step() > 0

    def _is_next(self, ahead: Sequence[str] | None) -> bool:
        """Returns whether all writers `ahead` are lost, and this replica would overwrite nothing newer."""
        if ahead is None:
            return False
        if survivors.not_lost(ahead) and not self._stand_by(ahead):
            return False
        if self._sync.missed_end.is_known:  # the peers have written that step from the training itself
            return not holds_later_step(self._folder, self._sync.current_step() - 1)
        # `ahead` is from this replica's last quorum. The peers may have trained on since, and written there themselves.
        if managers.is_left_behind():
            return not holds_later_step(self._folder, self._sync.current_step())
        return True

    def _stand_by(self, ahead: Sequence[str]) -> bool:
        """Waits for the write of a script's own checkpoint. Returns whether all writers `ahead` have failed to end it.

        The controller repeats a request itself. At a URL, a second writer could damage the files of the first.
        """
        if self._request or not self._blocking or "://" in self._folder:
            return False
        return standby.wait(self._sync.manager, Path(self._folder), self._sync.current_step(), ahead)

    def _writers_ahead(self) -> list[str] | None:
        """Returns the replicas that come first as writers, or None if this one must not write."""
        ahead = self._sync.writers_ahead()
        failed_writes = self._sync.failed_writes
        if ahead is None or not failed_writes.affect(self._folder):
            return ahead
        manager = self._sync.manager
        return failed_writes.reorder(ManagerView(manager).replica_id, ahead, manager.last_quorum.replica_ids)


def _next_handover_id(step: int) -> str:
    _final_saves[step] += 1
    return f"final-{step}.{_final_saves[step]}"
