"""Ends an interval of DiLoCo or LocalSGD before its regular sync step. save_agreement.py explains the protocol."""

from __future__ import annotations

import logging

from slurm_ft.train.patches.torchft_internals import SyncView, fragments
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.save_agreement import EarlySync, early_step
from slurm_ft.train.titan.step_counter import StepCounter
from slurm_ft.train.titan.storage import TitanStorage

logger = logging.getLogger(f"{__package__}.trainer")  # the logs show one name for the whole training loop


class EarlySyncs:
    """Runs the sync steps that are brought forward. All ranks of the replica call each method together."""

    def __init__(self, trainer: TitanReplica, counter: StepCounter, storage: TitanStorage) -> None:
        self._trainer = trainer
        self._counter = counter
        self._storage = storage
        self._proposal: EarlySync | None = None

    @property
    def proposal(self) -> EarlySync | None:
        """What to tell the peers, if a checkpoint request has brought the current sync step forward."""
        return self._proposal

    def begin_step(self) -> None:
        self._proposal = None

    def sync_if_last(self) -> None:
        """Synchronizes if the training steps or the data end inside an interval."""
        trainer = self._trainer
        if trainer.manager is None or self._counter.has_voted:
            return
        if trainer.step >= trainer.config.training.steps or not trainer.has_data():
            self._counter.sync_now()

    def sync_if_asked(self, step_seconds: float) -> None:
        """Synchronizes if a stop, the time limit or `slurm-ft save` is waiting for a checkpoint."""
        trainer = self._trainer
        if trainer.sync is None or self._counter.has_voted:
            return
        delay = SyncView(trainer.sync).delay
        end = early_step(trainer.step, trainer.committed_step, trainer.interval, delay, step_seconds)
        step = trainer.group.broadcast(lambda: end if self._storage.requested else None)
        if step:
            logger.info("a checkpoint was requested; synchronizing early at step %d", trainer.step)
            other_fragments = max(len(fragments(trainer.sync)) - 1, 0)
            self._sync(EarlySync(step, other_fragments))

    def sync_next_fragment(self, committed: EarlySync) -> None:
        """Runs the first of the sync steps that remain after the one that has `committed`."""
        self._sync(EarlySync(committed.step, committed.remaining - 1))

    def _sync(self, proposal: EarlySync) -> None:
        self._proposal = proposal
        self._counter.sync_now()
