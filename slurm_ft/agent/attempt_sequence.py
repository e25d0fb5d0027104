"""Which attempt is the node's current one, and how far its start and its stop have come."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from slurm_ft.agent.attempt import Attempt


class AttemptSequence:
    """Orders the starts and stops of attempts, which run as concurrent tasks.

    A `clear` may arrive while its attempt is still starting, and a repeated one after the next attempt has begun. So
    those tasks ask here again after an `await`. `create` returns the `Attempt` with a given number.
    """

    def __init__(self, create: Callable[[int], Attempt]) -> None:
        self._create = create
        self._current = create(0)
        self._to_clear = 0  # the latest attempt that the controller has told this agent to stop
        self._cleared = 0  # the latest attempt whose ranks and leftovers are gone
        self._start_done = asyncio.Event()
        self._start_done.set()

    @property
    def current(self) -> Attempt:
        return self._current

    # Starting

    def begin(self, number: int) -> Attempt:
        """Replaces the current attempt with a new one, which is starting until `end_start`."""
        self._current = self._create(number)
        self._start_done.clear()
        return self._current

    def end_start(self) -> None:
        """Records that the ranks have been started, or that their start was canceled."""
        self._start_done.set()

    @property
    def is_starting(self) -> bool:
        return not self._start_done.is_set()

    async def wait_for_start(self) -> None:
        await self._start_done.wait()

    # Stopping

    def request_clear(self, number: int) -> None:
        """Records that the controller wants this attempt and all earlier ones stopped."""
        self._to_clear = max(self._to_clear, number)

    def end_clear(self, number: int) -> None:
        """Records that the attempt's ranks and leftovers are gone."""
        self._cleared = number

    def is_wanted(self, attempt: Attempt) -> bool:
        """Returns whether the attempt has been neither replaced nor told to stop."""
        return attempt is self._current and self._to_clear < attempt.number

    def follows_cleared(self, attempt: Attempt) -> bool:
        """Returns whether this agent has cleaned up after the attempt just before this one."""
        return self._cleared == attempt.number - 1
