"""Lets ReplicatedOptimizer find the script's learning rate schedulers. An optimizer has no reference to them."""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau, SequentialLR

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap


@applying("schedulers")
def observe_schedulers(on_creation: Callable[[Any], None]) -> None:
    """Calls `on_creation` with each existing scheduler, and with each later one. It looks at all objects once."""
    existing = [value for value in gc.get_objects() if issubclass(type(value), LRScheduler)]
    for scheduler in sorted(existing, key=_numbers_of):  # the collector's order may differ between processes
        on_creation(scheduler)

    # The last three do not call the constructor of their base class.
    for scheduler_class in (LRScheduler, SequentialLR, ChainedScheduler, ReduceLROnPlateau):

        @wrap("schedulers", scheduler_class, "__init__")
        def create(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
            original(self, *args, **kwargs)
            on_creation(self)


def _numbers_of(scheduler: Any) -> str:
    return repr([value for value in vars(scheduler).values() if isinstance(value, int | float)])


def nested_schedulers(scheduler: Any) -> list[Any]:
    """Returns the schedulers whose states are part of this one's."""
    is_composite = isinstance(scheduler, SequentialLR | ChainedScheduler)
    return list(scheduler._schedulers) if is_composite else []
