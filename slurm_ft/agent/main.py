"""Runs a node's agent: `python -m slurm_ft.agent.main --run-dir DIR [--replica N --step N] --hosts LIST`."""

from __future__ import annotations

if __name__ == "__main__":
    from slurm_ft.util import garbage

    garbage.collect_rarely()

import argparse
import asyncio
import os
import signal
import socket
import sys

from slurm_ft.agent.agent import Agent
from slurm_ft.agent.standby import deputize, stand_by
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.hostlist import expand
from slurm_ft.util import log_level
from slurm_ft.util.coherence import reserve_for_writing
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.wire.protocol import DEPUTY_PREFIX


async def _main(arguments: argparse.Namespace) -> int:
    hosts = expand(arguments.hosts)
    host = arguments.host or os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    if host not in hosts:
        print(f"slurm-ft agent: this node ({host}) is not in --hosts={arguments.hosts}", file=sys.stderr)
        return 2
    reserve_for_writing(RunPaths(arguments.run_dir).events)  # the next head may be on this node
    if arguments.replica is not None:
        return await Agent(arguments.run_dir, arguments.replica, arguments.step, hosts, host).run()
    if arguments.standby.startswith(DEPUTY_PREFIX):
        await deputize(arguments.run_dir, host, arguments.standby)
        return 0
    agent = await stand_by(arguments.run_dir, hosts, host, arguments.standby)
    return await agent.run() if agent else 0


def main() -> None:
    ignore_stdio_errors()
    log_level.configure("agent")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--replica", type=int, help="Index of the replica. Omit it to run a standby agent on a spare.")
    parser.add_argument("--standby", default="", help="ID that a standby agent reports to the controller.")
    parser.add_argument("--step", type=int, default=0, help="Number of the replica's job step.")
    parser.add_argument("--hosts", required=True, help="Nodes of the replica, as a Slurm hostlist.")
    parser.add_argument("--host", help="Name of this node. Default: $SLURMD_NODENAME or the hostname.")
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the ranks' exit codes
    sys.exit(asyncio.run(_main(parser.parse_args())))


if __name__ == "__main__":
    main()
