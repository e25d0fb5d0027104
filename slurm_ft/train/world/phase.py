"""Tells the start-up of a training, which a restart repeats, from its steps, which a restart does not."""

from __future__ import annotations

from collections.abc import Callable

from slurm_ft.train.events import Publisher
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import progress

is_training = False
"""True from the first update of a training until its end."""
has_started = False
"""True once the first training of this process has started or resumed."""
first_update: Publisher[Callable[[], None]] = Publisher()
"""Precedes the first update of each training."""


def watch() -> None:
    """Observes the updates of torch's optimizers, and the steps that the program reports."""
    observer.before_update.subscribe(lambda optimizer, step: note_update())
    progress.step_reported.subscribe(lambda step: note_update() if step else None)


def note_start() -> None:
    global has_started
    has_started = True


def note_update() -> None:
    global is_training
    if not is_training:
        is_training = True
        note_start()
        first_update.emit()


def training_has_ended() -> None:
    """Begins the start-up of the next training in this process."""
    global is_training
    is_training = False
