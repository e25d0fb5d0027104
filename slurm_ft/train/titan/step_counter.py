"""Keeps a `titan` replica's training step in line with torchft's sync steps, through commits, heals and rollbacks.

A *boundary* is a multiple of the interval (replica.py). Regular sync steps fall on boundaries.
"""

from __future__ import annotations

import logging

from slurm_ft.train.patches.torchft_internals import SyncView, fragments
from slurm_ft.train.titan.replica import TitanReplica

logger = logging.getLogger(f"{__package__}.trainer")  # the logs show one name for the whole training loop


class StepCounter:
    """Sets the trainer's `step`, `committed_step` and `step_offset`, and torchft's position in the interval."""

    def __init__(self, trainer: TitanReplica) -> None:
        self._trainer = trainer
        self._syncs_seen = 0  # the votes that the loop has handled
        self._heals_before_sync = 0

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

    def sync_now(self) -> None:
        """Runs the sync step at once, by calling torchft's optimizer hook until it has voted."""
        trainer = self._trainer
        sync = SyncView(trainer.sync)
        if sync.local_step < sync.interval - sync.delay:  # the all-reduce has not started yet
            sync.skip_to_sync()
        while not self.has_voted:
            sync.step_hook(trainer.optimizers, (), {})

    def align(self, all_restarted: bool) -> None:
        """Aligns the step counter with the other replicas of this commit.

        A replica that joins the first sync step late has trained fewer steps and is not healed, so it would finish
        after its peers. With `all_restarted`, no replica has trained a full interval, and the counter stays.
        """
        trainer = self._trainer
        assert trainer.manager is not None
        sync_steps = trainer.manager.current_step()
        trained = sync_steps * trainer.interval
        alone = trainer.manager.num_participants() == 1
        healed = self.was_healed
        if healed and sync_steps > 1:
            # In a retry, the donor's state may date from the start of its all-reduce, before the boundary.
            trainer.step = self._boundary_before + trainer.interval
        early = trainer.manager.agreement.early
        if early:
            trainer.step = early.step
        step_is_right = trainer.sync is None or alone or all_restarted or healed or early
        if step_is_right:
            trainer.step_offset = self._boundary - trained
        else:
            trainer.step = trainer.step_offset + trained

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
