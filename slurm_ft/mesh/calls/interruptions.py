"""Finds a training that a failure has cut short without its program noticing.

`call(...).get()` returns its errors, so a program can reach its end as if the training had finished. It has handled
a failure once it has looked at the errors of an interrupted call, or has called the training function again.

After an unhandled failure, closing the mesh or its allocation raises `UsageError`. A script that closes neither prints
that error at its end, and exits with the run's code instead of its own. In a training mesh, a last call that fails on
its way to `as_rank` counts too. The unchecked errors of other calls are only logged.

It is no error to use `cancel()` or `restart()`, to close a mesh that is still training, or to lose a replica whose
torchft peers finish.

Each process has at most one open record. These are all the ways in which its calls change that record:

| The process | No record | `_FailedBeforeBlock` | `_InterruptedBlock` |
| --- | --- | --- | --- |
| fails inside its block | opens `_InterruptedBlock` | the same | the same |
| fails in a call that has left its block | stays | stays | stays |
| fails in another call | opens `_FailedBeforeBlock` if the call may train | the same | `note_failed_call` |
| succeeds in a call | stays | closed | stays |
| enters a block | stays | closed | closed if `is_resumed_by`, else `has_trained_since` |

`dismiss` and `clear` close records from outside, and `unhandled` judges those that are left.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.state import MeshProcess
from slurm_ft.mesh.values import Receipt


class Block(NamedTuple):
    """An `as_rank` block. `function` is None in a broadcast, which the client does not track."""

    call: int
    function: str | None


class Blocks:
    """The `as_rank` block of each process, by its index.

    Attributes:
        functions: The functions that have entered `as_rank` in any process.
    """

    def __init__(self) -> None:
        self.functions: set[str | None] = set()
        self._last: dict[int, Block] = {}
        self._inside: set[int] = set()  # the processes that are still in their last block
        self._last_cancelled_call: dict[int, int] = {}

    @property
    def is_any_inside(self) -> bool:
        return bool(self._inside)

    def current(self, index: int) -> Block | None:
        """Returns the block that a process is in."""
        return self._last[index] if index in self._inside else None

    def has_entered_in(self, index: int, call: int) -> bool:
        """Returns whether the last block of a process belongs to this call, even if it has ended."""
        return index in self._last and self._last[index].call == call

    def is_cancelled(self, index: int, call: int) -> bool:
        """Returns whether this is the last cancelled call of a process, whose entry may still be on its way."""
        return self._last_cancelled_call.get(index) == call

    def enter(self, index: int, block: Block) -> None:
        self._last[index] = block
        self._inside.add(index)
        self.functions.add(block.function)

    def leave(self, index: int) -> None:
        self._inside.discard(index)

    def cancel(self, index: int, call: int) -> None:
        """Records the cancellation of a call, which ends its block."""
        self._last_cancelled_call[index] = call
        if self.has_entered_in(index, call):
            self.leave(index)


@dataclass(frozen=True)
class _FailedBeforeBlock:
    """A failed call that may have been about to train. `receipt` shows whether the program has looked at its errors."""

    cause: str
    receipt: Receipt

    @property
    def is_checked(self) -> bool:
        return self.receipt.is_checked


@dataclass
class _InterruptedBlock:
    """A failure that has ended a process's training.

    Attributes:
        cause: The description of the failure.
        function: The name of the interrupted function, or None for a broadcast.
        receipts: Show whether the program has looked at the errors of the interrupted calls.
        has_trained_since: Whether the process has entered `as_rank` again, in another function.
    """

    cause: str
    function: str | None
    receipts: list[Receipt]
    has_trained_since: bool = False

    @property
    def is_checked(self) -> bool:
        return any(receipt.is_checked for receipt in self.receipts)

    def is_resumed_by(self, function: str | None) -> bool:
        """Returns whether the program has handled this failure if it now enters `as_rank` in `function`."""
        is_unknown = function is None or self.function is None  # a broadcast may be any function
        return is_unknown or function == self.function or self.is_checked

    def note_failed_call(self, call: Call) -> None:
        """Records a later call that has failed outside of a block. The last try of the same function decides."""
        if call.description == self.function:
            self.receipts = [call.receipt]


_Record = _FailedBeforeBlock | _InterruptedBlock


class Interruptions:
    """Follows each process, by its index, on the mesh's event loop. Any thread may call `clear` and `unhandled`.

    Attributes:
        expects_training: Whether a call that fails before it has reached `as_rank` can count too.
    """

    def __init__(self) -> None:
        self.expects_training = False
        self._blocks = Blocks()
        self._open: dict[int, _Record] = {}  # oldest first; the only field that other threads use

    @property
    def is_training(self) -> bool:
        return self._blocks.is_any_inside

    def on_entered(self, process: MeshProcess, number: int) -> None:
        """Records that a process has entered `as_rank` in the call `number`, which may resume an interruption."""
        index = process.index
        if self._blocks.is_cancelled(index, number):
            return
        function = process.sent[number].description if number in process.sent else None
        self._blocks.enter(index, Block(number, function))
        record = self._open.get(index)
        if isinstance(record, _InterruptedBlock) and not record.is_resumed_by(function):
            record.has_trained_since = True
        else:
            self._open.pop(index, None)

    def on_left(self, index: int) -> None:
        self._blocks.leave(index)

    def on_cancelled(self, index: int, call: Call) -> None:
        """Records a cancellation. If it ends a block, the failure that follows is no news to the program."""
        self._blocks.cancel(index, call.number)

    def on_success(self, index: int) -> None:
        """Forgets a call that has failed outside of a block. It may have been no training, and the program went on."""
        if isinstance(self._open.get(index), _FailedBeforeBlock):
            self._open.pop(index, None)

    def on_error(self, index: int, call: Call, cause: str) -> None:
        """Records a call that has failed in a process, if it has trained or may have been about to."""
        record = self._open.get(index)
        if self._blocks.has_entered_in(index, call.number):
            if block := self._blocks.current(index):
                self._interrupt(index, block, [call], cause)
        elif isinstance(record, _InterruptedBlock):
            record.note_failed_call(call)
        elif self._may_train(call):
            self._open[index] = _FailedBeforeBlock(cause, call.receipt)

    def on_lost(self, process: MeshProcess, cause: str) -> None:
        """Records the loss of a process, which interrupts its block, or else its oldest call."""
        if block := self._blocks.current(process.index):
            self._interrupt(process.index, block, process.sent.values(), cause)
        elif process.sent:
            oldest = next(iter(process.sent.values()))
            self.on_error(process.index, oldest, cause)

    def dismiss(self, processes: Iterable[MeshProcess]) -> None:
        """Forgets the interruptions of these processes, because the program has requested or accepted their loss."""
        for process in processes:
            self._open.pop(process.index, None)

    def clear(self) -> None:
        """Forgets all interruptions, because an exception has told the program that something has failed."""
        self._open.clear()

    def unhandled(self, has_handlers: bool) -> str | None:
        """Returns the cause of an unhandled interruption, or None.

        Another function that has entered `as_rank` since may only evaluate the unfinished model. It counts as a resume
        if a failure handler can have told the program.
        """
        found = list(self._open.copy().values())
        if has_handlers:
            found = [each for each in found if not _has_trained_since(each)]
        # A program that gives up at the first error need not look at those of the other replicas.
        if not found or any(each.is_checked for each in found):
            return None
        return found[0].cause

    def _may_train(self, call: Call) -> bool:
        """Returns whether a call may be on its way to `as_rank`. Until some function has trained, any may be."""
        if not self.expects_training:
            return False
        return not self._blocks.functions or call.description in self._blocks.functions

    def _interrupt(self, index: int, block: Block, calls: Iterable[Call], cause: str) -> None:
        self._blocks.leave(index)
        self._open[index] = _InterruptedBlock(cause, block.function, [call.receipt for call in calls])


def _has_trained_since(record: _Record) -> bool:
    return isinstance(record, _InterruptedBlock) and record.has_trained_since
