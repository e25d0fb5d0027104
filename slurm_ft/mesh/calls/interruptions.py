"""Finds a training that a failure has cut short without its program noticing.

`call(...).get()` returns its errors, so a program can reach its end as if the training had finished. It has handled
a failure once it has looked at the errors of an interrupted call, or has called the training function again.

After an unhandled failure, closing the mesh or its allocation raises `UsageError`. A script that closes neither prints
that error at its end, and exits with the run's code instead of its own. In a training mesh, a last call that fails on
its way to `as_rank` counts too. The unchecked errors of other calls are only logged.

It is no error to use `cancel()` or `restart()`, to close a mesh that is still training, or to lose a replica whose
torchft peers finish.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.state import MeshProcess
from slurm_ft.mesh.values import Receipt


class _Block(NamedTuple):
    """An `as_rank` block. `function` is None in a broadcast, which the client does not track."""

    call: int
    function: str | None


@dataclass
class _Activity:
    """Where one process is with respect to `as_rank`.

    Attributes:
        last_block: The block that it has entered last.
        is_inside: Whether it is still in that block.
        cancelled_call: The number of its last cancelled call, whose entry into a block may still be on its way.
    """

    last_block: _Block | None = None
    is_inside: bool = False
    cancelled_call: int | None = None

    def has_entered_in(self, call: Call) -> bool:
        return self.last_block is not None and self.last_block.call == call.number


@dataclass
class _Interruption:
    """A failure that has ended a process's training, or a call that may have been about to train.

    Attributes:
        cause: The description of the failure.
        function: The name of the interrupted function, or None for a broadcast.
        receipts: Show whether the program has looked at the errors of the interrupted calls.
        was_in_block: Whether the process had entered `as_rank`.
        has_trained_since: Whether it has entered `as_rank` again, in any function.
    """

    cause: str
    function: str | None
    receipts: list[Receipt]
    was_in_block: bool
    has_trained_since: bool = False

    @property
    def is_checked(self) -> bool:
        return any(receipt.is_checked for receipt in self.receipts)

    def is_resumed_by(self, function: str | None) -> bool:
        """Returns whether the program has handled this failure if it now enters `as_rank` in `function`."""
        may_be_repeated = function is None or self.function in (function, None)
        return may_be_repeated or self.is_checked or not self.was_in_block


class Interruptions:
    """Follows each process, by its index, on the mesh's event loop. Any thread may call `clear` and `unhandled`.

    Attributes:
        expects_training: Whether a call that fails before it has reached `as_rank` can count too.
    """

    def __init__(self) -> None:
        self.expects_training = False
        self._activity: defaultdict[int, _Activity] = defaultdict(_Activity)
        self._training_functions: set[str | None] = set()  # those that have entered `as_rank` in any process
        self._open: dict[int, _Interruption] = {}  # oldest first; the only field that other threads use

    @property
    def is_training(self) -> bool:
        return any(activity.is_inside for activity in self._activity.values())

    def on_entered(self, process: MeshProcess, number: int) -> None:
        """Records that a process has entered `as_rank` in the call `number`, which may resume an interruption."""
        index = process.index
        activity = self._activity[index]
        if activity.cancelled_call == number:
            return
        function = process.sent[number].description if number in process.sent else None
        activity.last_block = _Block(number, function)
        activity.is_inside = True
        self._training_functions.add(function)
        if earlier := self._open.get(index):
            earlier.has_trained_since = True
            if earlier.is_resumed_by(function):
                self._open.pop(index, None)

    def on_left(self, index: int) -> None:
        self._activity[index].is_inside = False

    def on_cancelled(self, index: int, call: Call) -> None:
        """Records a cancellation. If it ends a block, the failure that follows is no news to the program."""
        activity = self._activity[index]
        activity.cancelled_call = call.number
        if activity.has_entered_in(call):
            activity.is_inside = False

    def on_success(self, index: int) -> None:
        """Forgets a call that has failed outside of a block. It may have been no training, and the program went on."""
        earlier = self._open.get(index)
        if earlier and not earlier.was_in_block:
            self._open.pop(index, None)

    def on_error(self, index: int, call: Call, cause: str) -> None:
        """Records a call that has failed in a process, if it has trained or may have been about to."""
        earlier = self._open.get(index)
        if self._activity[index].has_entered_in(call):
            self._interrupt_block(index, [call], cause)
        elif earlier and earlier.was_in_block:
            if earlier.function == call.description:  # the last try decides
                earlier.receipts = [call.receipt]
        elif self._may_train(call):
            self._open[index] = _Interruption(cause, call.description, [call.receipt], was_in_block=False)

    def on_lost(self, process: MeshProcess, cause: str) -> None:
        """Records the loss of a process, which interrupts its block, or else its oldest call."""
        if self._activity[process.index].is_inside:
            self._interrupt_block(process.index, process.sent.values(), cause)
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
            found = [each for each in found if not each.has_trained_since]
        # A program that gives up at the first error need not look at those of the other replicas.
        if not found or any(each.is_checked for each in found):
            return None
        return found[0].cause

    def _may_train(self, call: Call) -> bool:
        """Returns whether a call may be on its way to `as_rank`. Until some function has trained, any may be."""
        if not self.expects_training:
            return False
        return not self._training_functions or call.description in self._training_functions

    def _interrupt_block(self, index: int, calls: Iterable[Call], cause: str) -> None:
        """Records the interruption of a process's block, unless the process has left it."""
        activity = self._activity[index]
        if not activity.is_inside:
            return
        assert activity.last_block is not None
        activity.is_inside = False
        receipts = [call.receipt for call in calls]
        self._open[index] = _Interruption(cause, activity.last_block.function, receipts, was_in_block=True)
