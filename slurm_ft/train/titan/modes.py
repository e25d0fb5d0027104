"""What differs between the four modes of `titan`: without torchft, per-step, LocalSGD and DiLoCo."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.runtime.progress import report_retry
from slurm_ft.train.titan.constant_batch import ConstantBatch
from slurm_ft.train.titan.local_step import LocalStep
from slurm_ft.train.titan.per_step import PerStep
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.step_counter import StepCounter
from slurm_ft.train.titan.sync import SyncManager
from slurm_ft.train.titan.workload import Workload

logger = logging.getLogger(f"{__package__}.trainer")  # the logs show one name for the whole training loop

SYNC_RETRY_DELAY = 1.0
"""Seconds that LocalSGD waits before it repeats a sync step whose retries have all failed."""

TrainStep = Callable[[Iterator[Any]], None]


class Mode(Protocol):
    def run_step(self, batches: Iterator[Any]) -> None:
        """Runs a training step, and its regular sync step if one is due."""

    def on_failed_vote(self) -> None:
        """Prepares the loop to repeat what was not committed."""


def choose_mode(
    trainer: TitanReplica, counter: StepCounter, stock_step: TrainStep, invalidate_kept_state: Callable[[], None]
) -> Mode:
    """Returns the configured mode. `trainer.sync` must be set."""
    manager = trainer.manager
    if manager is None:
        return UnreplicatedMode(trainer, stock_step)
    tolerance = trainer.config.fault_tolerance
    local = LocalStep(trainer, stock_step)
    if tolerance.semi_sync_method is None:
        workload = ConstantBatch if tolerance.constant_batch else Workload
        return PerStepMode(counter, PerStep(trainer, manager, local, invalidate_kept_state, workload).train)
    if fragments(trainer.sync):
        return DiLoCoMode(trainer, manager, counter, local.train)
    return LocalSGDMode(trainer, manager, counter, local.train)


class UnreplicatedMode:
    """Runs torchtitan's own training step, without torchft."""

    def __init__(self, trainer: TitanReplica, train: TrainStep) -> None:
        self._trainer = trainer
        self._train = train
        self._skipping = LocalStep(trainer, train) if trainer.rollbacks.all else None  # it patches the trainer

    def run_step(self, batches: Iterator[Any]) -> None:
        if self._trainer.is_idle():
            return
        if self._skipping is not None and self._trainer.is_skipped:
            self._skipping.train(batches)
        else:
            self._train(batches)

    def on_failed_vote(self) -> None:
        raise AssertionError("there is no vote without torchft")


class PerStepMode:
    """Averages the gradients in each training step, and repeats a step that fails."""

    def __init__(self, counter: StepCounter, train: TrainStep) -> None:
        self._counter = counter
        self._train = train

    def run_step(self, batches: Iterator[Any]) -> None:
        self._train(batches)  # an idle replica adds zeros

    def on_failed_vote(self) -> None:
        self._counter.roll_back()


class _IntervalMode:
    def __init__(self, trainer: TitanReplica, manager: SyncManager, counter: StepCounter, train: TrainStep) -> None:
        self._trainer = trainer
        self._manager = manager
        self._counter = counter
        self._train = train


class DiLoCoMode(_IntervalMode):
    """Synchronizes one fragment after each interval, and repeats an interval that fails."""

    def run_step(self, batches: Iterator[Any]) -> None:
        if not self._trainer.is_idle():
            self._train(batches)
        elif len(fragments(self._trainer.sync)) == 1:  # other fragments hold earlier work
            self._manager.contributes = False

    def on_failed_vote(self) -> None:
        self._counter.roll_back()


class LocalSGDMode(_IntervalMode):
    """Averages the weights after each interval. A failure leaves the local weights, so only the sync step repeats."""

    def run_step(self, batches: Iterator[Any]) -> None:
        if self._trainer.is_idle():
            self._manager.contributes = False
        else:
            self._train(batches)

    def on_failed_vote(self) -> None:
        logger.warning("step %d was not committed; retrying its sync step", self._trainer.step)
        self._counter.schedule_sync_again()
        report_retry()
        time.sleep(SYNC_RETRY_DELAY)
