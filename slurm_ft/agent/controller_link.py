"""An agent's connection to the controller, which may restart or move to another node at any time."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from typing import cast

from slurm_ft.agent.outbox import Outbox
from slurm_ft.core.timeouts import until_heartbeat
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire.channel import AgentClient
from slurm_ft.wire.job_messages import JobReport
from slurm_ft.wire.peer_stream import address_towards
from slurm_ft.wire.protocol import AgentIdentity, AgentMessage, Command, Heartbeat, Progress, Report

DEFAULT_HEARTBEAT_INTERVAL = 1.0
"""Seconds between heartbeats until the controller sets the interval, which grows with the number of nodes."""


class ControllerLink:
    """Sends messages, and receives the commands of the newest controller. Use it only in the event loop's thread.

    Each head has a higher epoch than the one that it replaces. A command of an older epoch than the newest known one is
    rejected and does not end the `silence`, so a deposed controller can neither act on this node nor delay a failover.

    With `label_reports`, each report names the node. That is needed if a launcher may renumber the ranks.
    """

    def __init__(self, paths: RunPaths, identity: AgentIdentity, label_reports: bool) -> None:
        self._index = identity["index"]
        self._label_reports = label_reports
        name = f"{identity['replica']}.{identity['index']}.{identity['step']}.{os.getpid()}"
        self._client = AgentClient(paths, name.encode())
        self._last_address = ""
        self._last_received = time.monotonic()
        self._heartbeat_due = asyncio.Event()
        self.outbox = Outbox(self._client.send)
        self.heartbeat_interval = DEFAULT_HEARTBEAT_INTERVAL
        self.epoch = 0
        """The epoch of the newest known head, from a command or from the lease."""

    def observe_epoch(self, epoch: int) -> None:
        self.epoch = max(self.epoch, epoch)

    def silence(self) -> float:
        """Returns the seconds since the controller's last message, without the part that a long interval explains."""
        expected = self.heartbeat_interval - DEFAULT_HEARTBEAT_INTERVAL
        return max(0.0, time.monotonic() - self._last_received - expected)

    def address(self) -> str:
        """Returns this node's address on the route to the controller, or the last one if there is no route."""
        try:
            self._last_address = address_towards(self._client.endpoint)
        except OSError:
            if not self._last_address:
                raise
        return self._last_address

    def send(self, message: AgentMessage) -> None:
        """Sends a message that may be lost."""
        self._client.send(message)

    def report(self, message: Report | Progress) -> None:
        """Sends a report through the outbox, which guarantees delivery."""
        if message["type"] == "progress":
            # The next sample replaces a lost one, so it bypasses the outbox. It must not overtake batched commits.
            self.outbox.flush()
            self._client.send(message)
        elif self._label_reports:
            self.outbox.send(cast(Report, {**message, "index": self._index}))
        else:
            self.outbox.send(message)

    async def receive(self) -> Command:
        """Returns the next command. Its epoch is `epoch`."""
        while True:
            command = await self._client.receive()
            if command is None:
                continue
            epoch = int(command.get("epoch", 0))
            if epoch < self.epoch:
                self._client.send({"type": "deposed", "epoch": self.epoch})
                continue
            self.epoch = epoch
            self._last_received = time.monotonic()
            return command

    def send_heartbeat(self, heartbeat: Heartbeat | JobReport) -> None:
        self._heartbeat_due.clear()
        self._client.send(heartbeat)

    def request_heartbeat(self) -> None:
        """Makes the next heartbeat due now, because the controller should not wait for its news."""
        self._heartbeat_due.set()

    async def wait_for_heartbeat(self, position: int) -> None:
        """Returns when a heartbeat is due. The agent's `position` in the run spreads them over the interval."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(until_heartbeat(time.time(), self.heartbeat_interval, position)):
                await self._heartbeat_due.wait()

    async def request_heartbeats_on_connect(self) -> None:
        """Runs forever, so that a restarted controller finds this agent immediately."""
        while True:
            await self._client.wait_connected()
            self.request_heartbeat()

    def redial(self) -> None:
        """Follows the controller if it has published another address."""
        self._client.dial()

    def close(self, exit_code: int) -> None:
        self.outbox.flush()  # the commits since the last heartbeat
        self._client.send({"type": "leaving", "code": exit_code})
        self._client.close()
