"""Keeps a node's ranks running after SIGTERM, until the controller knows why Slurm has sent it.

The signal may begin the grace time of a preemption, in which the ranks have to save (controller/preemption.py).

With cgroups, Slurm signals only the agent. With proctrack/linuxproc or SignalChildrenProcesses it signals the ranks
and their wrappers too. There, a rank that can save asks the agent before it dies (train/runtime/stopping/sigterm.py),
and the death of a wrapper does not end the program behind it at once (ranks.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

ANSWER_TIMEOUT = 15.0
"""Seconds after which the agent shuts down without an answer. It leaves half of Slurm's default KillWait."""
SPREAD = 0.5
"""Seconds within which one signal from Slurm reaches all processes of a node."""


class SigtermHold:
    """`ask` makes the next heartbeat go out now, and `shut_down` stops the ranks and the agent.

    Its argument says whether the whole run ends.
    """

    def __init__(self, ask: Callable[[], None], shut_down: Callable[[bool], None]) -> None:
        self._ask = ask
        self._shut_down = shut_down
        self._timeout: asyncio.TimerHandle | None = None
        self._answered = asyncio.Event()
        self._answered.set()
        self.is_preempted = False
        self.has_shut_down = False
        self.is_unanswered = False
        """Whether the agent has given up on the controller, which dies with a batch shell that SIGTERM ends."""

    @property
    def is_waiting(self) -> bool:
        """Whether heartbeats must ask for the reason."""
        return self._timeout is not None

    def on_signal(self) -> None:
        if self._timeout is None:
            self._timeout = asyncio.get_running_loop().call_later(ANSWER_TIMEOUT, self._on_timeout)
            self._answered.clear()
            self._ask()

    def _on_timeout(self) -> None:
        self.is_unanswered = True
        self.on_answer(keep_ranks=False, run_ends=True)

    def on_answer(self, keep_ranks: bool, run_ends: bool) -> None:
        if self._timeout is None:  # a duplicate
            return
        self._timeout.cancel()
        self._timeout = None
        self.is_preempted = keep_ranks
        if not keep_ranks:
            self.has_shut_down = True
            self._shut_down(run_ends)
        self._answered.set()

    async def is_preemption(self) -> bool:
        """Returns whether a SIGTERM that another process of this node has just received belongs to a preemption."""
        await asyncio.sleep(SPREAD)
        await self.wait()
        return self.is_preempted

    async def wait(self) -> None:
        """Waits for the answer, if one is pending."""
        await self._answered.wait()


class RankSigterms:
    """Decides what becomes of the ranks that Slurm has signaled too. Only in a preemption do they live on.

    `spawn` runs a coroutine in the background.
    """

    def __init__(self, hold: SigtermHold, spawn: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        self._hold = hold
        self._spawn = spawn
        self._asked: set[int] = set()  # the ranks that have received SIGTERM, and let the agent decide

    def on_new_attempt(self) -> None:
        self._asked.clear()

    def on_question(self, rank: int, let_die: Callable[[], None], is_stopping: bool) -> None:
        """Lets a rank die that has received SIGTERM, unless the signal announces a preemption.

        If the agent itself `is_stopping` the ranks, there is no reason to wait for.
        """
        self._asked.add(rank)
        if is_stopping:
            let_die()
        else:
            self.unless_preempted(let_die)

    def has_own_sigterm(self, rank: int) -> bool:
        """Returns whether the rank has got the SIGTERM of a preemption, and has not left the decision to the agent."""
        return self._hold.is_preempted and rank not in self._asked

    def unless_preempted(self, action: Callable[[], None]) -> None:
        """Runs `action` later, once it is clear that no preemption has begun."""
        self._spawn(self._run_unless_preempted(action))

    async def _run_unless_preempted(self, action: Callable[[], None]) -> None:
        if not await self._hold.is_preemption():
            action()
