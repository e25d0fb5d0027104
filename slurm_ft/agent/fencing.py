"""Keeps the ranks of a partitioned node out of the quorum."""

from __future__ import annotations

import asyncio
import sys

from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.agent.lighthouse_proxy import LighthouseProxy

CHECK_INTERVAL = 0.25
FENCE_AFTER = 1.75
PROBE_TIMEOUT = 0.8
"""Seconds of controller silence before the agent probes the Lighthouse, and the timeout of that probe. Together they
must be short enough to fence a partitioned node before the controller declares it lost."""


async def fence_when_cut_off(link: ControllerLink, proxy: LighthouseProxy) -> None:
    """Fences the ranks whenever both the controller and the Lighthouse are unreachable. Runs until it is cancelled.

    The controller will replace a partitioned node, so its ranks must not rejoin the quorum when the network
    recovers. If only the controller is down, they keep training.
    """
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        if link.silence() <= FENCE_AFTER:
            continue
        if await proxy.is_reachable(PROBE_TIMEOUT):
            continue
        if not proxy.fenced:
            print("slurm-ft agent: controller and Lighthouse are unreachable; fencing the ranks", file=sys.stderr)
            proxy.fence()
