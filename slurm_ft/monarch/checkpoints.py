"""Decides when a Monarch program saves, and reports its checkpoints through one of the ranks."""

from __future__ import annotations

import contextlib
import inspect
import logging
import math
import os
import time

from slurm_ft.core.save_interval import SaveInterval, parse_interval
from slurm_ft.core.saves import PendingSave
from slurm_ft.errors import RunFailed, SlurmFTError, UsageError
from slurm_ft.monarch import rank
from slurm_ft.monarch.rank import ProgramCheckpoint
from slurm_ft.monarch.slots import POLL_INTERVAL, Slot, Slots
from slurm_ft.train.recovery.last_save import LastSave, last_save
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.saver import NOT_FINITE, Callback
from slurm_ft.util import secrets
from slurm_ft.util.files import absolute

log = logging.getLogger(__name__)

BEGIN_TIMEOUT = 5.0


class ProgramCheckpoints:
    """Calls the program's function when a checkpoint is due, and reports the result to the run.

    The arguments are those of `SlurmFTJob.on_save`. `newest` is the last checkpoint that this object has written.
    """

    def __init__(self, slots: Slots, callback: Callback, every: str, keep: int) -> None:
        self.newest: LastSave | None = None
        self._slots = slots
        self._callback = callback
        self._interval = parse_interval(slots.runtime.run.spec.policy.save_every or every) or SaveInterval()
        self._tried_at = time.monotonic()
        resumed = last_save(slots.runtime.run.paths.root)
        self._last_step = resumed.step if resumed else None
        self._is_finite = True
        self._answered: str | None = None  # the ID of a request
        slots.send_at_each_start(rank.accept_save_requests, slots.runtime.tether.client, every, keep)

    @property
    def request(self) -> PendingSave | None:
        """The request that the run waits for, unless it has been answered."""
        request = self._slots.runtime.run_state.save
        return request if request and request.id != self._answered else None

    def at_step(self, step: int, loss: float | None) -> None:
        """Saves if a checkpoint is due. A failure does not stop the training."""
        if loss is not None:
            self._is_finite = math.isfinite(loss)
        is_due = self._has_passed_interval(step) or self.request
        self._last_step = step
        if not is_due:
            return
        try:
            self.save(step)
        except Exception:
            log.exception("the checkpoint of step %d has failed", step)

    def _has_passed_interval(self, step: int) -> bool:
        seconds, steps = self._interval
        if not steps:
            return 0 < seconds <= time.monotonic() - self._tried_at
        before = max(0, step - 1) if self._last_step is None else self._last_step
        return step // steps > before // steps

    def save(self, step: int) -> None:
        """Calls the program's function, and raises what that raises. The result answers an open request."""
        request = self.request
        if request:
            checkpoint = ProgramCheckpoint(request.id, step, is_requested=True)
        else:
            checkpoint = ProgramCheckpoint(secrets.token_hex(6), step, is_requested=False)
        reporters = self._reporters(checkpoint, request)
        if reporters:
            with contextlib.suppress(SlurmFTError, TimeoutError):  # retention spares files older than this report
                reporters[0]._call(rank.begin_checkpoint, checkpoint).get(BEGIN_TIMEOUT)
        try:
            path = self._write(step) or ""
        except Exception as error:
            self._report(checkpoint, reporters, error=describe(error))
            raise
        self.newest = LastSave(step, path, time.time())
        self._report(checkpoint, reporters, path=path)
        while any(self._moves_after(slot, checkpoint) for slot in reporters):  # another step there would be lost
            time.sleep(POLL_INTERVAL)

    def _reporters(self, checkpoint: ProgramCheckpoint, request: PendingSave | None) -> list[Slot]:
        """Returns the slots through which a checkpoint can be reported, best first."""
        slots = self._slots.live()
        if request:
            slots = [slot for slot in slots if slot.number in request.attempts]
        # A planned move counts only the report of its own slot.
        return sorted(slots, key=lambda slot: not self._moves_after(slot, checkpoint))

    def _moves_after(self, slot: Slot, checkpoint: ProgramCheckpoint) -> bool:
        """Returns whether this checkpoint is for a planned move of the slot, which has yet to leave its node."""
        move = self._slots.runtime.run_state.moves.current
        if move is None or slot.lost.done():
            return False
        return move.id == checkpoint.id and move.replica == slot.number

    def _write(self, step: int) -> str | None:
        """Calls the program's function. Returns the absolute path of the checkpoint, if the function names one."""
        if not self._is_finite:  # the program might overwrite its last good checkpoint
            raise RunFailed(NOT_FINITE)
        path = self._callback(step)
        if inspect.isawaitable(path):
            raise UsageError("the function of on_save has returned a future; it must wait for it, as with slot.race")
        return absolute(os.fspath(path)) if isinstance(path, str | os.PathLike) else None

    def _report(self, checkpoint: ProgramCheckpoint, reporters: list[Slot], path: str = "", error: str = "") -> None:
        """Reports a checkpoint's result through one rank. The other ranks that were asked decline."""
        self._tried_at = time.monotonic()
        if checkpoint.is_requested:
            self._answered = checkpoint.id
        writer = _finish_through_any([*reporters, *self._slots.live()], checkpoint, path, error)
        if writer is None:
            log.warning("no node is left to record the checkpoint of step %d in the run", checkpoint.step)
            return
        for slot in reporters:
            if checkpoint.is_requested and slot is not writer:
                slot._send(rank.leave_checkpoint_to_others, checkpoint)


def _finish_through_any(slots: list[Slot], checkpoint: ProgramCheckpoint, path: str, error: str) -> Slot | None:
    """Sends the result to one slot after the other. Returns the first that responds, which counts as the writer."""
    for slot in slots:
        with contextlib.suppress(SlurmFTError):
            slot._call(rank.finish_checkpoint, checkpoint, path, error).get()
            return slot
    return None
