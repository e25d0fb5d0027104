"""Runs the callback of `on_save` when a checkpoint is due, and reports its result."""

from __future__ import annotations

import contextlib
import os
import traceback
from collections.abc import Callable, Iterator
from typing import Protocol

from slurm_ft.train.recovery.pending_checkpoint import describe

Callback = Callable[[int], "str | os.PathLike[str] | None"]


class _Saver(Protocol):
    """What the runner needs of saver.py's `Saver`."""

    @property
    def answering(self) -> str: ...

    def due(self, step: int) -> bool: ...

    def answer(self, step: int, path: str, wrote: bool, error: str) -> None: ...


class CallbackRunner:
    """Answers a saver's requests with `callback`, if there is one."""

    def __init__(self, saver: _Saver) -> None:
        self._saver = saver
        self._is_postponing = False
        self.callback: Callback | None = None

    @contextlib.contextmanager
    def postponing(self) -> Iterator[None]:
        """Keeps the enclosed calls of `report` from running the callback."""
        self._is_postponing = True
        try:
            yield
        finally:
            self._is_postponing = False

    def at_step(self, step: int) -> None:
        """Runs the `on_save` callback if a checkpoint is due. Called by `report(step)`."""
        if self.callback is None or self._is_postponing:
            return
        if not self._saver.due(step):
            return
        try:
            path = self.callback(step)
            error = ""
        except (KeyboardInterrupt, SystemExit, GeneratorExit):
            raise
        except BaseException as failure:  # torch's CheckpointException is no Exception
            traceback.print_exc()  # a failed checkpoint must not stop training
            path = None
            error = describe(failure)
        if not self._saver.answering:  # the callback has called saved()
            return
        location = os.fspath(path) if isinstance(path, (str, os.PathLike)) else ""
        self._saver.answer(step, location, wrote=not error, error=error)
