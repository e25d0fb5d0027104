"""Tracks what makes a checkpoint due in a rank: the agent's requests, and an interval in training steps."""

from __future__ import annotations


class Requests:
    """The agent's requests, by their IDs. A newer request replaces an older one of the same kind.

    The `receive` methods run in a thread of the agent's channel. Each only stores an ID, so no lock is needed.
    """

    def __init__(self) -> None:
        self._awaited: str | None = None
        self._periodic: str | None = None
        self._answered: set[str] = set()

    def receive_awaited(self, request: str) -> None:
        """Stores a request that the run waits for, as before a stop."""
        self._awaited = request

    def receive_periodic(self, request: str) -> None:
        self._periodic = request

    def drop_periodic(self) -> None:
        self._periodic = None

    def mark_answered(self, request: str) -> None:
        """Records that a checkpoint has been started for the request."""
        self._answered.add(request)

    def is_awaited(self, request: str) -> bool:
        """Returns whether this is the newest request that the run waits for, answered or not."""
        return request == self._awaited

    @property
    def unanswered_awaited(self) -> str | None:
        return None if self._awaited in self._answered else self._awaited

    @property
    def unanswered_periodic(self) -> str | None:
        return None if self._periodic in self._answered else self._periodic


class StepInterval:
    """Notices when the training step passes a multiple of `steps`. None turns that off."""

    def __init__(self) -> None:
        self.steps: int | None = None
        self._last_step: int | None = None

    def advance(self, step: int) -> bool:
        """Moves on to `step`. Returns whether a multiple of the interval has been reached since the last call."""
        before = max(0, step - 1) if self._last_step is None else self._last_step
        self._last_step = step
        if not self.steps:
            return False
        return step // self.steps > before // self.steps
