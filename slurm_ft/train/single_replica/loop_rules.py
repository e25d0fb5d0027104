"""Refuses, in the first steps of a new run, a `keep` loop that a restart would not continue.

Without a marked step no state is kept. A loop that ignores its position would train all its batches again, on top of
the restored weights. Both show before the run has a state, so an unchanged resubmission is refused too.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator
from typing import Any

import torch

from slurm_ft.train.patches import observer
from slurm_ft.train.patches.torch_internals import is_within_data_loader
from slurm_ft.train.recovery import last_save
from slurm_ft.train.recovery.keeping import Restored
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.monitors.warm_up import WARM_UP_STEPS
from slurm_ft.train.runtime.program import is_called_by
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.state.rng import GeneratorState
from slurm_ft.train.state.training_state import TrainingState, Values

DRY_STEPPERS = ("torch.distributed.checkpoint.",)
"""Modules that step an optimizer only to allocate its state."""
NO_STEP = "the optimizer steps outside kept.step(), so no step is kept and a restart would start over"
NO_STEP_HINT = "put optimizer.step() inside `with kept.step():`, or call kept.begin() before steps that only warm up"
NO_POSITION = "the loop does not start from the restored position, so a restart would train all its batches again"
NO_POSITION_HINT = (
    "write `for epoch in range(kept.epoch, epochs)` and `for batch in kept.batches(loader, epoch)`. A loop that finds "
    "its place by itself must read `kept.restore().step`"
)


class LoopRules:
    """Observes one loop until its count is above 0, by a step or by a resume."""

    def __init__(self, training: JournaledTraining, sources: TrainingState) -> None:
        self._training = training
        self._sources = sources
        self._unmarked_steps: collections.Counter[int] = collections.Counter()  # by the optimizer's ID
        self._allowed_steps = WARM_UP_STEPS  # `restore` may follow a warm-up
        self._awaits_position = False
        self._is_within_loader = False
        observer.before_update.subscribe(self._before_update)

    def _has_earlier_work(self) -> bool:
        """Returns whether the run has finished a training, or the script seems to resume this one by itself."""
        training = self._training
        has_finished_another = any(other.entry.finished is not None for other in training.others)
        has_loaded = bool(last_save.offered_step) or any(optimizer.state for optimizer in self._sources.optimizers)
        return has_finished_another or (has_loaded and not training.is_new)

    def after_restore(self, restored: Restored) -> Restored:
        """Follows a `restore` that has left the count at 0. Returns what the script gets from it."""
        self._unmarked_steps.clear()
        self._allowed_steps = 1
        self._awaits_position = not any(map(_may_hold_position, self._sources.extra.values()))
        watched = _WatchedResult(*restored)
        watched.on_read = self.note_position
        return watched

    def _before_update(self, optimizer: Any, step: int) -> None:
        # The wrappers of Accelerate, DeepSpeed and torchft share their groups with the optimizer that steps.
        kept_groups = {id(group) for each in self._sources.optimizers for group in each.param_groups}
        if kept_groups.isdisjoint(map(id, optimizer.param_groups)) or is_called_by(DRY_STEPPERS):
            return
        if not self._unmarked_steps and self._has_earlier_work():  # from now on, the optimizer has a state anyway
            self.close()
            return
        self._unmarked_steps[id(optimizer)] += 1
        if self._unmarked_steps[id(optimizer)] > self._allowed_steps:
            refusal.refuse(NO_STEP, NO_STEP_HINT)

    def note_mark(self) -> None:
        observer.before_update.unsubscribe(self._before_update)

    def note_position(self) -> None:
        self._awaits_position = False

    def note_count(self) -> None:
        """A pass over a DataLoader that has begun before the first read of the count cannot depend on it."""
        if not self._awaits_position or self._is_within_loader:
            return
        self._is_within_loader = is_within_data_loader()
        self._awaits_position = self._is_within_loader

    def require_position(self) -> None:
        """Precedes a step. What the script reads after its first step is no longer the restored position."""
        if self._awaits_position and not self._has_earlier_work():
            refusal.refuse(NO_POSITION, NO_POSITION_HINT)

    def close(self) -> None:
        self.note_mark()
        self.note_position()


def _may_hold_position(part: Any) -> bool:
    """Returns whether an entry of `extra` may be a loader or a counter. That holds for any class of the script's."""
    if isinstance(part, Values):
        return part.has_counter()
    is_known = isinstance(part, (torch.nn.Module, torch.optim.lr_scheduler.LRScheduler, GeneratorState))
    is_scaler = any(kind.__name__ == "GradScaler" for kind in type(part).__mro__)  # its module varies with torch
    return not (is_known or is_scaler)


class _WatchedResult(Restored):
    """Calls `on_read` when the script looks at the step or the source. It is printed and pickled as a `Restored`."""

    on_read: Callable[[], None] = staticmethod(lambda: None)

    def __getattribute__(self, name: str) -> Any:
        if name in ("source", "step"):
            self.on_read()
        return super().__getattribute__(name)

    def __getitem__(self, index: Any) -> Any:
        self.on_read()
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[Any]:
        self.on_read()
        return super().__iter__()

    def __repr__(self) -> str:
        values: list[Any] = list(super().__iter__())
        return repr(Restored(*values))

    def __reduce__(self) -> tuple[Any, ...]:
        return Restored, tuple(self)
