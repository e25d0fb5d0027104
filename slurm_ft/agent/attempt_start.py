"""Starts the ranks of one attempt on this node, and watches how they come up."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from slurm_ft import env
from slurm_ft.agent.attempt_sequence import AttemptSequence
from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.agent.launched import LaunchedRanks
from slurm_ft.agent.planner import Planner, RankPlan
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Ranks, create_logs
from slurm_ft.agent.restart_cleanup import RestartCleanup
from slurm_ft.agent.slow_start import StartupWatch
from slurm_ft.agent.unattached import NO_HOOKS, WARNING_KEY, AttachmentWatch
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.timeouts import HANG_AFTER, startup_limit
from slurm_ft.node.oom import OomWatch
from slurm_ft.train.world.pins import check_command
from slurm_ft.util.io_thread import IOThread
from slurm_ft.wire.protocol import (
    LauncherStarted,
    Start,
)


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
