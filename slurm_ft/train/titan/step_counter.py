"""Keeps a `titan` replica's training step in line with torchft's sync steps, through commits, heals and rollbacks.

A *boundary* is a multiple of the interval (replica.py). Regular sync steps fall on boundaries.
"""

from __future__ import annotations

import logging

from slurm_ft.train.patches.torchft_internals import SyncView, fragments
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.sync import SyncManager

logger = logging.getLogger(f"{__package__}.trainer")  # the logs show one name for the whole training loop


class StepCounter:
    """Sets the trainer's `step`, `committed_step`, `step_offset` and `heals_seen`, and the position in the interval.

    They are attributes of the trainer, because torchtitan reads `step` there. The only other writes load a state: that
    of a donor, of a checkpoint or of the keeper.

    Between `enter_step` and `leave_step`, `step` is the running training step. Otherwise it is the last complete one.
    """

    def __init__(self, trainer: TitanReplica) -> None:
        self._trainer = trainer
        self._syncs_seen = 0  # the votes that the loop has handled
        self._heals_before_sync = 0
        self._is_sync_pending = False

    @property
    def _boundary(self) -> int:
        """The last multiple of `interval` up to the current training step."""
        trainer = self._trainer
        return trainer.step - trainer.step % trainer.interval

    @property
    def _boundary_before(self) -> int:
        """The training step that precedes the interval which is being synchronized, or just was."""
        trainer = self._trainer
        return (trainer.step - 1) // trainer.interval * trainer.interval

    @property
    def last_interval(self) -> range:
        """The training steps of the last commit.

        Checkpoints and validation that fall on one of them run after the commit, when the replicas are equal.
        """
        return range(self._boundary_before + 1, self._trainer.step + 1)

    @property
    def has_voted(self) -> bool:
        """Whether the current training step has had its sync step."""
        trainer = self._trainer
        return trainer.manager is not None and trainer.manager.syncs > self._syncs_seen

    @property
    def was_healed(self) -> bool:
        """Whether a peer has healed this replica since its last commit."""
        return self._trainer.heal_count() > self._heals_before_sync

    @property
    def is_sync_pending(self) -> bool:
        """Whether the current training step is done except for its sync step."""
        return self._is_sync_pending

    def set_sync_pending(self, is_pending: bool) -> None:
        """Takes over from a state that is loaded whether its sync step is pending."""
        self._is_sync_pending = is_pending

    def enter_step(self) -> None:
        self._trainer.step += 1

    def leave_step(self) -> None:
        """Ends the running training step. While its sync step is pending it is incomplete, and is entered again."""
        if self._is_sync_pending:
            self._trainer.step -= 1

    def enter_interval(self) -> None:
        """Sets torchft's position in the interval from the current training step.

        That step is normally a boundary, except for a late replica that found no donor. If the all-reduce should
        already have started (a long `fragment_sync_delay`), the interval restarts, because its commit would have no
        result to apply.
        """
        trainer = self._trainer
        if trainer.sync is None or trainer.step >= trainer.config.training.steps:
            return
        delay = SyncView(trainer.sync).delay
        if trainer.step % trainer.interval >= trainer.interval - delay:
            trainer.step = self._boundary
            trainer.set_schedules(trainer.step)
        SyncView(trainer.sync).local_step = trainer.step % trainer.interval

    def sync_after_next_step(self) -> None:
        """Makes the next training step the last one before torchft starts its all-reduce."""
        if self._trainer.sync is not None:
            SyncView(self._trainer.sync).skip_to_sync()

    def schedule_sync_again(self) -> None:
        """Makes the loop repeat the sync step without training further."""
        SyncView(self._trainer.sync).local_step = self._trainer.interval - 1
        self._is_sync_pending = True

    def run_pending_sync(self) -> None:
        """Runs the pending sync step instead of a training step."""
        trainer = self._trainer
        self._is_sync_pending = False
        SyncView(trainer.sync).step_hook(trainer.engine.optim.optimizers, (), {})
        trainer.set_schedules(trainer.step)
        self.note_heals()

    def sync_now(self) -> None:
        """Runs the sync step at once, by calling torchft's optimizer hook until it has voted."""
        trainer = self._trainer
        sync = SyncView(trainer.sync)
        if sync.local_step < sync.interval - sync.delay:  # the all-reduce has not started yet
            sync.skip_to_sync()
        while not self.has_voted:
            sync.step_hook(trainer.engine.optim.optimizers, (), {})

    def follow_commit(self, all_restarted: bool) -> None:
        """Moves to the step at which the replicas of this commit continue."""
        trainer = self._trainer
        self.align(all_restarted)
        trainer.step = min(trainer.step, trainer.config.training.steps)
        self.enter_interval()

    def align(self, all_restarted: bool) -> None:
        """Aligns the step counter with the other replicas of this commit.

        A replica that joins the first sync step late has trained fewer steps and is not healed, so it would finish
        after its peers. With `all_restarted`, no replica has trained a full interval, and the counter stays.
        """
        trainer = self._trainer
        assert trainer.manager is not None
        trained = trainer.manager.current_step() * trainer.interval
        known_step = self._known_step(trainer.manager, all_restarted)
        if known_step is None:
            trainer.step = trainer.step_offset + trained
        else:
            trainer.step = known_step
            trainer.step_offset = self._boundary - trained

    def _known_step(self, manager: SyncManager, all_restarted: bool) -> int | None:
        """Returns the training step of this commit, or None if it must be derived from the number of sync steps."""
        trainer = self._trainer
        is_alone = manager.num_participants() == 1
        if manager.agreement.early:
            return manager.agreement.early.step
        if self.was_healed and manager.current_step() > 1:
            # In a retry, the donor's state may date from the start of its all-reduce, before the boundary.
            return self._boundary_before + trainer.interval
        if self.was_healed or all_restarted:
            return trainer.step
        can_lag_behind_peers = trainer.sync is not None and not is_alone
        return None if can_lag_behind_peers else trainer.step

    def roll_back(self) -> None:
        """Returns to the training step of the last commit, in per-step mode or with DiLoCo."""
        trainer = self._trainer
        if self.was_healed:
            trainer.committed_step = self._boundary_before  # roll back to the same step as the donor
        logger.warning("step %d was not committed; rolling back to step %d", trainer.step, trainer.committed_step)
        trainer.step = trainer.committed_step
        if len(fragments(trainer.sync)) <= 1:  # otherwise the other fragments keep what they learned from this data
            trainer.dataloader.rewind()
        self.enter_interval()

    def note_heals(self) -> None:
        """Records the heals so far as belonging to earlier training steps."""
        self._trainer.heals_seen = self._trainer.heal_count()

    def note_vote(self) -> None:
        """Records that the loop is handling the last vote, which ends `has_voted`."""
        assert self._trainer.manager is not None
        self._syncs_seen = self._trainer.manager.syncs

    def note_commit(self) -> None:
        """Makes the current step the one to roll back to, which ends `was_healed`."""
        trainer = self._trainer
        self._heals_before_sync = trainer.heal_count()
        trainer.committed_step = trainer.step

    def note_checkpoint_loaded(self) -> None:
        """Makes the step of a loaded checkpoint the one to roll back to, and to count the sync steps from."""
        trainer = self._trainer
        trainer.committed_step = trainer.step
        sync_steps = trainer.manager.current_step() if trainer.manager else 0
        trainer.step_offset = self._boundary - sync_steps * trainer.interval
