"""Finds a rank that has raised on its way to an `as_rank` block that its peers have entered.

They would wait for it until torch's timeout, and so would the call that holds its error.
"""

from __future__ import annotations

from typing import NamedTuple

from slurm_ft.mesh.transport.framing import Header


class _Block(NamedTuple):
    """An `as_rank` block: the number of its call, and its position in that call, counting from 1."""

    call: int
    position: int


class Absences:
    """Follows the processes of one replica, by their indices, in one attempt."""

    def __init__(self) -> None:
        self._last_blocks: dict[int, _Block] = {}
        self._inside: set[int] = set()
        self._errors: dict[int, tuple[Header, _Block]] = {}
        """The last error of each process, and the first block that it has missed."""

    def on_entered(self, index: int, call: int) -> None:
        self._last_blocks[index] = self._next_block(index, call)
        self._inside.add(index)

    def on_left(self, index: int) -> None:
        self._inside.discard(index)

    def on_error(self, index: int, error: Header) -> None:
        self._errors[index] = error, self._next_block(index, call=error["i"])

    def pop(self) -> tuple[int, Header] | None:
        """Returns a process for which another waits, and its error. If there is one, forgets all errors."""
        open_blocks = {self._last_blocks[peer] for peer in self._inside}
        for index, (error, missed) in self._errors.items():
            if any(block.call == missed.call and block.position >= missed.position for block in open_blocks):
                self._errors.clear()
                return index, error
        return None

    def _next_block(self, index: int, call: int) -> _Block:
        """Returns the block that a process would enter next during a call."""
        last = self._last_blocks.get(index)
        if last is None or last.call != call:
            return _Block(call, 1)
        return _Block(call, last.position + 1)
