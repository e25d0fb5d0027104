"""Finds a rank that has raised on its way to an `as_rank` block that its peers have entered.

They would wait for it until torch's timeout, and so would the call that holds its error.
"""

from __future__ import annotations

from slurm_ft.mesh.transport.framing import Header


class Absences:
    """Follows the processes of one replica, in one attempt."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[int, int]] = {}  # by process: its last call with a block, and how many it had
        self._errors: dict[int, tuple[Header, int]] = {}  # by process: its last error, and the blocks before it
        self._inside: set[int] = set()

    def on_entered(self, index: int, call: int) -> None:
        self._entries[index] = call, self._blocks(index, call) + 1
        self._inside.add(index)

    def on_left(self, index: int) -> None:
        self._inside.discard(index)

    def on_error(self, index: int, error: Header) -> None:
        self._errors[index] = error, self._blocks(index, error["i"])

    def pop(self) -> tuple[int, Header] | None:
        """Returns a process for which another waits, and its error. If there is one, forgets all errors."""
        open_blocks = {self._entries[peer] for peer in self._inside}
        for index, (error, blocks) in self._errors.items():
            if any(call == error["i"] and count > blocks for call, count in open_blocks):
                self._errors.clear()
                return index, error
        return None

    def _blocks(self, index: int, call: int) -> int:
        """Returns how many `as_rank` blocks a process has entered during a call."""
        last_call, count = self._entries.get(index, (call, 0))
        return count if last_call == call else 0
