"""Writes the final model in one replica, and hands that task to the next one if it fails."""

from __future__ import annotations

import logging
import time
from typing import NamedTuple

from torch.distributed.checkpoint import CheckpointException

from slurm_ft.errors import RunFailed
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.saver import NOT_FINITE
from slurm_ft.train.replicas import final_save
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.shards import State
from slurm_ft.train.titan import saves
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.start import is_finished, mark_finished
from slurm_ft.train.titan.storage.requests import SaveRequests
from slurm_ft.train.titan.storage.writer import CheckpointWriter, WriteError

logger = logging.getLogger(__package__)


class _LastSave(NamedTuple):
    """Where the last training state is, or why a rank has failed to write it. Outside a run, it has neither."""

    path: str = ""
    error: str | None = None


class FinalModelSave:
    """The last save of a training. All ranks of a replica run it together."""

    def __init__(self, trainer: TitanReplica, writer: CheckpointWriter, requests: SaveRequests) -> None:
        self._trainer = trainer
        self._writer = writer
        self._requests = requests

    def run(self) -> None:
        """Waits for this replica's turn, and then writes the model, unless another replica has done so."""
        trainer = self._trainer
        self._order_writers()
        is_writer = trainer.group.broadcast_patiently(self._wait_for_turn)
        if not is_writer:
            return
        report_phase("checkpoint")
        try:
            self._write_final()
        except (WriteError, CheckpointException, RunFailed):  # all ranks get these
            report_phase("train")
            if not self._hand_over():
                raise
            return
        mark_finished(trainer.info, trainer.config.training.steps)
        report_phase("train")

    def _order_writers(self) -> None:
        """Requests a quorum if the replica has resumed at the last step, and nothing else decides who writes."""
        manager = self._trainer.manager
        if manager is None or manager.committed:
            return
        if not final_save.has_handover():
            manager.start_quorum(allow_heal=False)

    def _hand_over(self) -> bool:
        """Leaves the final model to the other replicas after a failed write. Returns False if this one must fail."""
        if self._trainer.manager is None or not final_save.has_handover():
            return False
        must_fail = self._trainer.group.broadcast_patiently(lambda: self._wait_for_turn("fail"))
        return not must_fail

    def _wait_for_turn(self, awaited: str = "write") -> bool:
        """Returns True when it is this replica's turn to write or to fail, and False if that is no longer needed."""
        manager = self._trainer.manager
        if manager is None:
            return True
        quorum = manager.last_quorum
        return final_save.wait_for_turn(
            id="",
            step=manager.current_step(),
            member=ManagerView(manager).replica_id,
            ahead=quorum.replica_ids[: manager.participating_rank()] if quorum else None,
            is_written=lambda: is_finished(self._trainer.info, self._trainer.config.training.steps),
            awaited=awaited,
        )

    def _write_final(self) -> None:
        trainer = self._trainer
        began = time.time()  # a writer that has hung in the state must not then replace a peer's model
        finish = self._requests.begin(self._requests.unanswered(), final=True)
        state = saves.capture(trainer)
        if trainer.group.any(not all_finite(state)):
            finish(wrote=False, error=NOT_FINITE)
            raise RunFailed(f"no final model: {NOT_FINITE} at step {trainer.step}", "resume with a lower --lr")
        try:
            saved = self._save_last_state(state, began)
            model = self._writer.export(began)
        except (Exception, CheckpointException) as failure:
            finish(wrote=False, error=describe(failure))
            raise
        if saved.error is None:
            finish(saved.path, model=model)
        else:
            error = f"the final model is in {model}, but its training state was not saved: {saved.error}"
            finish(wrote=False, error=error)
        logger.info("the final model is in %s", model)

    def _save_last_state(self, state: State, began: float) -> _LastSave:
        """Writes the training state as an ordinary checkpoint, so that a restart repeats only the export.

        It returns a failure instead of raising it, because the model is far smaller, and may still fit.
        """
        if not self._requests.is_in_run:
            return _LastSave()
        try:
            write = self._writer.start_own(state, began)
            path = write()
        except OSError as failure:
            return _LastSave(error=describe(failure))
        finish = self._requests.begin(request="")
        finish(path)
        return _LastSave(path)
