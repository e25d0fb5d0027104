"""Starts the ranks of each attempt on this node, watches how they come up, and keeps the starts and stops in order."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from slurm_ft import env
from slurm_ft.agent.attempt import Attempt
from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.agent.launched import LaunchedRanks
from slurm_ft.agent.leftovers import RestartCleanup
from slurm_ft.agent.planner import Planner, RankPlan
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Ranks, create_logs
from slurm_ft.agent.unattached import NO_HOOKS, WARNING_KEY, AttachmentWatch
from slurm_ft.agent.work_watch import StartupWatch
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.timeouts import HANG_AFTER, startup_limit
from slurm_ft.node.oom import OomWatch
from slurm_ft.train.world.pins import check_command
from slurm_ft.util.io_thread import IOThread
from slurm_ft.wire.protocol import (
    LauncherStarted,
    Start,
)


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


@dataclass(frozen=True)
class NodeParts:
    """The parts of the agent that a start uses, and that outlast it."""

    spec: RunSpec
    index: int
    """The node's position in its replica."""
    is_first_of_run: bool
    is_resizable: bool
    """Whether a launcher may change the number of ranks per node."""
    ranks: Ranks
    socket: RankSocket
    link: ControllerLink
    files: IOThread
    cleanup: RestartCleanup
    oom: OomWatch
    spawn: Callable[[Coroutine[Any, Any, None]], object]


def hang_timeout(spec: RunSpec) -> float:
    """Returns the run's `hang_after`, or its default if the detection of hangs is off."""
    return spec.policy.hang_after or HANG_AFTER


class AttemptStart:
    """Plans this node's ranks for the current attempt, as the controller's `message` asks. `begin` starts them.

    Attributes:
        rendezvous: MASTER_ADDR and MASTER_PORT.
        launched: Serves the launchers among the ranks, which ask for ranks of their own.
    """

    def __init__(self, node: NodeParts, attempts: AttemptSequence, planner: Planner, message: Start) -> None:
        self._node = node
        self._attempts = attempts
        self._attempt = attempts.current
        self._attachment: AttachmentWatch | None = None
        self.rendezvous = message["first_host"], message["port"]
        number = self._attempt.number
        settings = number, *self.rendezvous, message["kept"], message.get("given_up_step")
        self._plans = planner.plans(*settings)
        replan = partial(planner.launched_plans, *settings)
        self.launched = LaunchedRanks(
            number, node.index, node.ranks, self._plans, replan, node.files, self._on_launcher_started
        )

    def begin(self) -> None:
        """Starts the ranks and their watches in the background."""
        if self._node.is_first_of_run:  # the other nodes run the same command
            if self._attempt.number == 1:
                self._node.spawn(self.launched.watch_for_unpatched())
            self._watch_attachment()
        self._node.spawn(self._start_ranks(self._plans))

    def on_rank_exit(self) -> None:
        if self._attachment is not None:
            self._attachment.on_exit()

    def on_replaced(self) -> None:
        """Stops waiting for the ranks to attach, because the next attempt begins."""
        if self._attachment is not None:
            self._attachment.cancel()

    def _on_launcher_started(self, report: LauncherStarted) -> None:
        if report["stage"] and self._node.is_resizable:
            self._attempts.current.set_ranks_per_host(report["ranks_per_host"])
        self._node.link.report(report)

    async def _start_ranks(self, plans: list[RankPlan]) -> None:
        """Starts the ranks once their log files can be opened.

        The files are opened in a thread, so that a hung file system cannot block the event loop. On a full disk the
        ranks start without logs.
        """
        with contextlib.suppress(OSError):
            await self._node.files.do(partial(create_logs, plans))
            await self._check_pinned_files(plans[0])
        if self._node.ranks:  # left from an attempt that the previous controller did not record before it died
            await self._node.ranks.clear(self._node.spec.policy.kill_grace)
        await self._node.cleanup.before_start(
            self._attempt.number, is_swept=self._attempts.follows_cleared(self._attempt)
        )
        self._node.oom.reset()
        if self._attempts.is_wanted(self._attempt):  # commands may have arrived meanwhile
            self._node.ranks.start(plans)
            self._watch_startup()
        self._attempts.end_start()

    async def _check_pinned_files(self, plan: RankPlan) -> None:
        """Reports the warnings about the command's pinned files, on the replica's first node."""
        if self._node.index != 0 or not plan.environment[env.PINNED]:
            return
        warnings = await self._node.files.do(partial(check_command, self._node.spec.replica.command, plan.environment))
        for key, text in warnings.items():
            self._warn(key, text)

    def _watch_startup(self) -> None:
        attempt = self._attempt

        def attached_ranks() -> list[int]:
            all_attached = set(self._node.ranks.numbers) <= set(self._node.socket.ranks())
            return list(self._node.ranks.command_pids.values()) if all_attached else []

        attempt.startup = StartupWatch(
            timeout=self._node.spec.policy.startup_timeout or startup_limit(hang_timeout(self._node.spec)),
            pids=attached_ranks,
            is_starting=lambda: attempt is self._attempts.current and not attempt.aggregator.is_past_startup,
            has_trained=lambda: attempt.aggregator.trained,
            socket=self._node.socket,
            is_between_trainings=lambda: attempt.is_between_trainings,
            sends_heartbeats=lambda: attempt.finishing.sends_heartbeats,
        )
        self._node.spawn(attempt.startup.run())

    def _watch_attachment(self) -> None:
        """Arranges for a warning if the attempt trains without slurm-ft's hooks."""
        if self._node.spec.roles:  # the ranks of a Monarch job train nothing themselves
            return
        if not self._node.spec.replica.hooks:
            self._warn(WARNING_KEY, NO_HOOKS)
            return
        self._attachment = AttachmentWatch(
            task=lambda: self._node.ranks.command_pids.get(0),
            connected=self._node.socket.pids,
            connections=lambda: self._node.socket.hellos,
            trains=lambda: self._node.socket.ever_trained or self._attempts.current.aggregator.trained,
            warn=partial(self._warn, WARNING_KEY),
            on_training=self._attempt.on_unattached_training,
        )
        self._node.spawn(self._attachment.run())

    def _warn(self, key: str, text: str) -> None:
        self._node.link.report(
            {"type": "warning", "attempt": self._attempt.number, "rank": 0, "key": key, "text": text}
        )
