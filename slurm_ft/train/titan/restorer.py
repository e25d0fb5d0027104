"""Restores a `titan` replica without a peer: from the keeper's memory or from a checkpoint."""

from __future__ import annotations

import logging

from slurm_ft.train.recovery.resume import Recovery
from slurm_ft.train.titan.kept_state import KeptState
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.start import StartMode, peers_are_ahead
from slurm_ft.train.titan.step_counter import StepCounter
from slurm_ft.train.titan.storage import TitanStorage
from slurm_ft.util.debug_log import debug

logger = logging.getLogger(f"{__package__}.trainer")  # the logs show one name for the whole training loop


class Restorer:
    """Chooses a stored state and loads it. All ranks of the replica call each method together."""

    def __init__(
        self, trainer: TitanReplica, counter: StepCounter, storage: TitanStorage, kept_state: KeptState
    ) -> None:
        self._trainer = trainer
        self._counter = counter
        self._storage = storage
        self._kept_state = kept_state

    def restore_at_start(self, start: StartMode) -> StartMode:
        """Loads the kept state or a checkpoint, unless a peer will heal this replica. Returns how it then starts."""
        recovery = self._storage.loader.recovery()
        if self._kept_state.restore(recovery.step):
            continues_interval = start == StartMode.LATE and not self._peers_are_ahead()
            return StartMode.TOGETHER if continues_interval else start
        # A late replica heals from a peer, except in the first sync step: there it needs the initial weights.
        if start == StartMode.TOGETHER or recovery.step <= 0:
            self._load(recovery)
        else:
            debug("the checkpoint is not loaded, because a peer is training and will heal this replica")
        return start

    def resume_without_donor(self) -> bool:
        """Loads the newest checkpoint when no peer could heal this replica. Returns whether there was one."""
        recovery = self._storage.loader.recovery()
        if recovery.step < max(self._trainer.step, 1):
            return False
        self._load(recovery)
        return True

    def _peers_are_ahead(self) -> bool:
        """Returns whether peers have committed since this replica's restored state.

        Its local work is then lost, and it should heal at once.
        """
        manager = self._trainer.manager
        if manager is None:
            return False
        return self._trainer.group.broadcast(lambda: peers_are_ahead(manager.current_step()))

    def _load(self, recovery: Recovery) -> None:
        """Overwrites the state with the chosen checkpoint, if any, and sets the counters and schedules to its step."""
        trainer = self._trainer
        self._kept_state.invalidate()  # the live state is inconsistent while a checkpoint is loaded into it
        self._counter.set_sync_pending(False)
        loaded = recovery.restore()
        if loaded is None or not loaded.step:
            return
        logger.info("resumed from the checkpoint of step %d", trainer.step)
        recovery.report()
        self._counter.enter_interval()
        trainer.resume_token_count()
        trainer.set_schedules(trainer.step)
        self._counter.note_checkpoint_loaded()
