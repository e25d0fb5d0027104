"""Starts the process that connects a node's ranks to the client of their mesh (mesh/training/relay.py).

It is a process of its own, so that a large call cannot hold up the agent's heartbeats.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess

from slurm_ft.errors import RunFailed
from slurm_ft.launch.process import WatchedProcess, describe_exit
from slurm_ft.node.rank_command import RELAY_SUFFIX
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.own_python import own_python
from slurm_ft.util.processes import die_with_parent


async def run_relay(paths: RunPaths, slot: int, rank_socket: str) -> None:
    """Runs until it is canceled. Raises RunFailed if the relay exits, since no call could reach the ranks."""
    argv = [
        *own_python(),
        "-m",
        "slurm_ft.mesh.training.relay",
        str(paths.mesh_files(os.environ).root),
        str(slot),
        rank_socket,
    ]
    with socket.socket(socket.AF_UNIX) as listener:  # ranks may connect before the relay has started
        listener.bind("\0" + rank_socket[1:] + RELAY_SUFFIX)
        listener.listen(socket.SOMAXCONN)
        relay = subprocess.Popen(argv, stdin=listener.fileno(), preexec_fn=die_with_parent(os.getpid(), signal.SIGKILL))
    code = await WatchedProcess(relay.pid, relay).wait()
    raise RunFailed(f"the mesh's relay {describe_exit(code)}")
