"""Agents without ranks: the standby on a spare node, and the deputy.

Importing torch takes seconds, and much longer on a busy file system. A standby agent starts its zygote in advance, so
that a replica that loses a node does not have to wait for those imports.

The deputy replaces a lost head if no other agent is left (controller/services/deputy.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time

from slurm_ft.agent.agent import Agent
from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.agent.failover import CHECK_LEASE_AFTER, HeadFailover
from slurm_ft.agent.planner import Planner
from slurm_ft.agent.ranks import Ranks
from slurm_ft.core.spec import RunSpec
from slurm_ft.node.gpus import all_gpus
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.hostlist import expand
from slurm_ft.util.files import read_json
from slurm_ft.util.storage import retry
from slurm_ft.wire.channel import AgentClient

READY_INTERVAL = 1.0
"""Seconds between the `ready` messages that such an agent sends to the controller."""


async def stand_by(run_dir: str, hosts: list[str], host: str, standby_id: str) -> Agent | None:
    """Preloads the program's modules and waits for the controller to assign this node to a replica.

    Returns the agent for that replica, or None after a shutdown command or `orphan_timeout` without a controller.
    """
    loop = asyncio.get_running_loop()
    for warning in job_signals.nonfatal_signals(os.environ):
        loop.add_signal_handler(warning, lambda: None)
    paths = RunPaths(run_dir)
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    gpus = await asyncio.to_thread(all_gpus)
    platform = next((gpu.platform for gpu in gpus), "")
    planner = Planner(paths, spec, 0, [host], 0, socket="", lighthouse="", platform=platform, gpus=len(gpus))
    ranks = Ranks(lambda rank_exit: None, planner.preload(), planner.learning_environment())
    client = AgentClient(paths, f"standby.{host}.{os.getpid()}".encode())
    last_received = time.monotonic()
    last_sent = float("-inf")
    while time.monotonic() - last_received < spec.policy.orphan_timeout:
        if time.monotonic() - last_sent >= READY_INTERVAL:
            client.dial()  # the controller may have moved
            client.send({"type": "ready", "host": host, "number": standby_id})
            last_sent = time.monotonic()
        try:
            async with asyncio.timeout(READY_INTERVAL):
                message = await client.receive()
        except TimeoutError:
            continue
        if message is None:
            continue
        last_received = time.monotonic()
        if message["type"] == "take":
            client.close()
            hosts = expand(message["hosts"]) if "hosts" in message else hosts
            return Agent(run_dir, message["replica"], message["step"], hosts, host, ranks)
        if message["type"] == "shutdown":
            break
    client.close()
    ranks.close()
    return None


async def deputize(run_dir: str, host: str, standby_id: str) -> None:
    """Returns after a shutdown command, at the end of the run, or after giving up a run that no head takes over."""
    for warning in job_signals.nonfatal_signals(os.environ):
        asyncio.get_running_loop().add_signal_handler(warning, lambda: None)
    paths = RunPaths(run_dir)
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    link = ControllerLink(paths, {"replica": -1, "step": 0, "index": 0, "host": host}, label_reports=False)
    position = spec.hosts  # it claims the lease after all other agents
    failover = HeadFailover(paths, spec, position, host, link.silence, link.address, link.observe_epoch)
    watchers = asyncio.gather(failover.watch(), failover.watch_slurmctld())
    try:
        while not failover.is_overdue:
            if link.silence() > CHECK_LEASE_AFTER and await asyncio.to_thread(_has_ended, paths):
                return  # a controller ends only the deputy that it has started
            link.redial()
            link.send({"type": "ready", "host": host, "number": standby_id})
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(READY_INTERVAL):
                    return await _wait_for_shutdown(link)
        await failover.give_up()
    finally:
        watchers.cancel()
        await asyncio.gather(watchers, return_exceptions=True)
        link.close(0)


def _has_ended(paths: RunPaths) -> bool:
    claim = lease.newest_if_readable(paths.lease)
    return claim is not None and claim.ended is not None


async def _wait_for_shutdown(link: ControllerLink) -> None:
    while (await link.receive())["type"] != "shutdown":
        pass
