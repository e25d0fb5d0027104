"""An agent without ranks, which replaces a lost head if no other agent is left (controller/services/deputy.py)."""

from __future__ import annotations

import asyncio
import contextlib
import os

from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.agent.failover import CHECK_LEASE_AFTER, HeadFailover
from slurm_ft.core.spec import RunSpec
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import job_signals
from slurm_ft.util.files import read_json
from slurm_ft.util.storage import retry

READY_INTERVAL = 1.0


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
