"""Records which processes of a mesh are inside an `as_rank` block. interruptions.py judges these facts."""

from __future__ import annotations

from typing import NamedTuple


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
