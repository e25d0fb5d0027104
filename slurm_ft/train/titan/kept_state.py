"""Keeps a `titan` trainer's state in the keeper's memory."""

from __future__ import annotations

import os
from typing import Any

from slurm_ft import env, optional
from slurm_ft.train.patches.torch import prepend_step_post_hook
from slurm_ft.train.patches.torchft import before_sync_writes
from slurm_ft.train.patches.torchft_internals import SyncView
from slurm_ft.train.recovery.candidate import DISK, Candidate
from slurm_ft.train.runtime import automatic, progress
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.state.training_state import in_flight
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.step_counter import StepCounter
from slurm_ft.train.world import phase
from slurm_ft.util.debug_log import debug


class KeptState:
    """The kept state of a trainer. Create it after entering DiLoCo or LocalSGD, and before the first training step.

    The state is consistent after each training step (`commit`). It is also consistent between the inner optimizer step
    and the quorum of a sync step. A replica waits for its peers there, so a kill is likely to hit that point; after the
    restart it continues with the sync step (step_counter.py). Once an all-reduce result or a peer's state is being
    written to the weights, the state is inconsistent until the step ends.
    """

    def __init__(self, trainer: TitanReplica, counter: StepCounter) -> None:
        self._trainer = trainer
        self._counter = counter
        self._kept = _keep(trainer) if _can_have_store(trainer) else _NothingKept()

    def restore(self, saved_step: int) -> bool:
        """Resumes from memory unless the checkpoint of `saved_step` is newer. Returns whether it did."""
        trainer = self._trainer
        if isinstance(self._kept, _NothingKept):
            return False
        resumed = self._kept.restore_from_memory(rivals=[Candidate(DISK, saved_step)])
        debug(f"memory has {'a' if resumed else 'no'} state that beats the checkpoint of step {saved_step}")
        if resumed is not None:
            restored = self._kept.report(resumed)
            trainer.set_schedules(trainer.step)
            self._counter.set_sync_pending(restored.pending)
            self._counter.leave_step()
        if self._kept.active:
            self._watch()
        return resumed is not None

    def _watch(self) -> None:
        trainer = self._trainer
        kept = self._kept
        optimizers = trainer.engine.optim.optimizers
        optimizers.register_step_pre_hook(lambda *_: kept.begin())
        prepend_step_post_hook(optimizers, lambda *_: self._after_inner_step())
        if trainer.sync is not None:
            before_sync_writes(trainer.sync, kept.begin)

    def _after_inner_step(self) -> None:
        """Commits the state after the inner optimizer step if a sync step follows."""
        sync = self._trainer.sync
        if sync is None or SyncView(sync).delay > 0:
            return
        if SyncView(sync).local_step + 1 >= self._trainer.interval:
            self._kept.commit(self._trainer.step, pending=True)

    def commit(self) -> None:
        """Commits the state at the end of a training step, after its sync step if it has one.

        Each sync step of DiLoCo or LocalSGD triggers a snapshot. From there the interval can be replayed exactly,
        unless the peers have since synchronized without this replica.
        """
        trainer = self._trainer
        if not in_flight(trainer.sync):
            interval_starts = trainer.interval > 1 and trainer.step == trainer.committed_step
            self._kept.commit(trainer.step, pending=self._counter.is_sync_pending, snapshot=interval_starts)

    def invalidate(self) -> None:
        """Marks the live state as inconsistent until the next `commit`."""
        self._kept.begin()

    def close(self) -> None:
        self._kept.close()


def _can_have_store(trainer: TitanReplica) -> bool:
    """Returns whether the run has a keeper, or `keep` may choose a store by itself, as in a run without torchft."""
    has_keeper = os.environ.get(env.KEEPER_MODE, "") not in ("", "off")
    is_supervised = progress.channel() is not None
    return has_keeper or (is_supervised and trainer.manager is None)


def _keep(trainer: TitanReplica) -> optional.Kept:
    return optional.keep(
        trainer.engine.model_parts,
        list(trainer.engine.optim.optimizers),
        extra={"trainer": _TrainerPart(trainer)},
        manager=trainer.manager,
        sync=trainer.sync,
    )


class _NothingKept:
    """Takes the place of a `Kept` that would have no store, so that the rank need not import train/single_replica/.

    Like that `Kept`, it tells the rest of the rank when the training begins and ends.
    """

    OWNER = ("keep", "")

    def __init__(self) -> None:
        automatic.note_keep()
        protection.update(self.OWNER, live=False, snapshots=False)

    def begin(self) -> None:
        pass

    def commit(self, step: int, pending: bool = False, snapshot: bool = False) -> None:
        pass

    def close(self) -> None:
        phase.training_has_ended()
        protection.withdraw(self.OWNER)


class _TrainerPart:
    """A trainer's step counters and data position."""

    def __init__(self, trainer: TitanReplica) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "step": trainer.step,
            "tokens": trainer.engine.ntokens_seen,
            "committed": trainer.committed_step,
            "first": trainer.step_offset,
            "loader": trainer.dataloader.state_dict(),
            "batches": trainer.dataloader.count,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        trainer.step = state["step"]
        trainer.engine.ntokens_seen = state["tokens"]
        trainer.committed_step = state["committed"]
        trainer.step_offset = state["first"]
        trainer.dataloader.load_state_dict(state["loader"])
        trainer.dataloader.count = state["batches"]
