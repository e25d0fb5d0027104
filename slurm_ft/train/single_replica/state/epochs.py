"""Counts the epochs of a `keep` loop, and continues the interrupted one after a restart."""

from __future__ import annotations

import dis
import enum
import inspect
import itertools
import sys
from collections.abc import Callable, Generator, Iterable, Iterator
from types import FrameType
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.train.events import Publisher
from slurm_ft.train.notices import warn
from slurm_ft.train.state import data_position
from slurm_ft.train.state.data_position import DataPosition
from slurm_ft.train.state.rng import load_random_states, random_states

DROPS_ITERATOR = frozenset({"POP_TOP", "POP_ITER"})
"""The instructions with which `break` and `return` leave a `for` loop. Neither can raise."""
SHORT_EPOCH = (
    "the loop has not iterated to the end of an epoch. After a restart, `enumerate` and `islice` count from the batch "
    "at which it resumes, so a limit on an epoch's batches must come from kept.count"
)


class Stage(enum.Enum):
    BEFORE = enum.auto()
    """The script has yet to begin `position.epoch`, or to continue it."""
    WITHIN = enum.auto()
    AFTER = enum.auto()
    """The loader is exhausted."""


class WatchedBatches:
    """An iterator that notices a `break` from a `for` loop over it, also if a progress bar keeps it alive."""

    def __init__(self, batches: Generator[Any, None, None], on_break: Callable[[], None]) -> None:
        self._batches = batches
        self._on_break = on_break
        self.close = batches.close

    def __next__(self) -> Any:
        return next(self._batches)

    def __iter__(self) -> Iterator[Any]:
        """Only the loop refers to this generator, so Python closes it as soon as the loop is left."""
        try:
            yield from itertools.chain(self._batches)  # which has no `close`, so another loop can go on
        except GeneratorExit:
            if _is_at_break(sys._getframe().f_back):
                self._on_break()
            raise


class Epochs:
    def __init__(self, position: DataPosition) -> None:
        self.on_break: Publisher[Callable[[], None]] = Publisher()
        """Follows a `break` or a `return` from the loop over an epoch."""
        self._position = position
        self._stage = Stage.BEFORE
        self._is_offer = False
        self._is_taken = False

    @property
    def has_ended(self) -> bool:
        return self._stage is Stage.AFTER

    def offer(self, has_ended: bool) -> None:
        """Declares that the restored position belongs to the script's own checkpoint.

        Such a script may skip the trained batches by itself. So the position applies only if the script asks for the
        epoch, or for a skip.
        """
        self._is_offer = True
        self._is_taken = False
        self._stage = Stage.AFTER if has_ended and self._position.restored else Stage.BEFORE

    def current(self) -> int:
        self._is_taken = True
        return self._position.epoch + (self._is_offer and self.has_ended)

    def batches(self, loader: Iterable[Any], epoch: int | None, skip: int) -> Iterator[Any]:
        position = self._position
        if self._is_offer:
            self._settle_offer(loader, epoch, skip)
        if position.restored and epoch not in (None, position.epoch):
            raise UsageError(f"training resumes in epoch {position.epoch}, not {epoch}", "start from kept.epoch")
        if epoch is not None:
            position.epoch = epoch
        elif self._stage is not Stage.BEFORE:
            position.epoch += 1
        if self._stage is Stage.WITHIN:
            warn("short_epoch", SHORT_EPOCH)
        self._stage = Stage.WITHIN
        return WatchedBatches(self._start(loader, skip), self.on_break.emit)

    def _start(self, loader: Iterable[Any], skip: int) -> Generator[Any, None, None]:
        position = self._position
        if not position.restored:
            position.start_epoch([loader], skip)
            return self._track(data_position.skip([loader], loader.__iter__, skip) if skip else iter(loader))
        rng = random_states()
        batches = self._track(position.rewind([loader], loader.__iter__))
        next(batches, None)  # the last batch that was trained
        load_random_states(rng)
        return batches

    def _settle_offer(self, loader: Iterable[Any], epoch: int | None, skip: int) -> None:
        position = self._position
        self._is_offer = False
        if not position.restored:
            return
        # A step may have been saved both before and after the end of its epoch. The script knows which it has loaded.
        begins_next_epoch = (self.has_ended and epoch != position.epoch) or (epoch == position.epoch + 1 and not skip)
        if begins_next_epoch:
            rng = random_states()
            position.finish_epoch(loader)
            load_random_states(rng)
        elif epoch not in (None, position.epoch) or not (self._is_taken or skip):
            position.restored = {}

    def _track(self, iterator: Iterator[Any]) -> Generator[Any, None, None]:
        yield from self._position.track(iterator)
        self._stage = Stage.AFTER


def _is_at_break(frame: FrameType | None) -> bool:
    """Takes the frame that closes a generator. An exception in the loop closes it too, but at another instruction."""
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:  # such as that of a progress bar
        frame = frame.f_back
    if frame is None:
        return False
    code = frame.f_code.co_code
    # Since Python 3.13, a loop that has run out drops its iterator in the same way, as when `zip` ends it.
    has_run_out = sys.version_info >= (3, 13) and dis.opname[code[frame.f_lasti - 2]] == "END_FOR"
    return dis.opname[code[frame.f_lasti]] in DROPS_ITERATOR and not has_run_out
