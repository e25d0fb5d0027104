"""A rise of the loss, and a rollback. Ranks import this module. The field names are stored.

    LOSS_ROSE         the loss has stayed far above its level (loss_watch.py)
    LOSS_SETTLED      it is back, or the user has accepted it
    ROLLBACK_STARTED  all ranks are killed, and none may start
    ROLLED_BACK       the later checkpoints are moved aside and leave `saved.json`, which lists the rollback instead

Training steps count from 1 here: step `n` turns the state of checkpoint `n - 1` into that of checkpoint `n`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from typing import Any


@dataclass(frozen=True)
class LossRise:
    """A loss that has left its level.

    Attributes:
        first: The last step with a normal loss. Its own update may be the cause.
        last: The step at which the rise was found to last.
        level: The median loss before the rise, or NaN if too few were reported.
        limit: The highest loss that counts as normal.
        loss: The loss at `last`.
    """

    first: int
    last: int
    level: float
    limit: float
    loss: float

    @staticmethod
    def of(data: Mapping[str, Any]) -> LossRise:
        return LossRise(**{field.name: data[field.name] for field in fields(LossRise)})

    @property
    def description(self) -> str:
        if not math.isfinite(self.loss):
            return f"the loss or its gradient is no longer finite after step {self.first}"
        return f"the loss has risen from {self.level:.4g} to {self.loss:.4g} after step {self.first}"


@dataclass(frozen=True)
class Rollback:
    """Takes the run back to the checkpoint of `step`, or to its start if that is 0.

    Attributes:
        id: Names the request, which takes effect once.
        first: The first step that may be at fault.
        skip: How many steps from `first` on consume their data without an update, from now on.
        is_automatic: Whether it counts against `--max-rollbacks`.
        reached: The training step that the run had reached.
        void_from: The first step whose checkpoints are abandoned. It spares the one from which the run has begun.
    """

    id: str
    step: int
    first: int
    skip: int = 0
    is_automatic: bool = False
    reached: int = 0
    void_from: int = 0

    @staticmethod
    def of(data: Mapping[str, Any]) -> Rollback:
        return Rollback(**{field.name: data[field.name] for field in fields(Rollback)})

    @property
    def skipped(self) -> range:
        return range(self.first, self.first + self.skip)

    @property
    def description(self) -> str:
        """Follows a verb such as "rolling back"."""
        target = f"to the checkpoint of step {self.step}" if self.step else "to the start of the training"
        return f"{target}, without the data of {describe_steps(self.skipped)}" if self.skip else target


def describe_steps(steps: range) -> str:
    return f"step {steps[0]}" if len(steps) == 1 else f"steps {steps[0]} to {steps[-1]}"


def is_skipped(step: int, rollbacks: Iterable[Rollback]) -> bool:
    return any(step in rollback.skipped for rollback in rollbacks)
