"""The program of a training mesh's ranks: `python -m slurm_ft.mesh.rank_worker [MODULE ...]`.

The arguments are for the agent, whose zygote imports them. This may run in a container that has only cloudpickle.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import sys
from typing import Any

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.mesh.transport.framing import WorkerConnection
from slurm_ft.node.rank_command import RELAY_SUFFIX
from slurm_ft.train.runtime import progress
from slurm_ft.util import search_path


def _fetch_configuration() -> dict[str, Any]:
    """Returns the mesh's configuration from the relay, with this rank's position. Exits if the relay hangs up."""
    socket = os.environ[env.SOCKET] + RELAY_SUFFIX
    with contextlib.closing(WorkerConnection(socket)) as relay:
        relay.send({"k": "configure"})
        reply = relay.receive()
    if reply is None:
        sys.exit("error: the mesh's relay has exited")
    rank = int(os.environ["RANK"])
    local = int(os.environ["LOCAL_RANK"])
    return reply[0] | {
        "is_rank": True,
        "socket": socket,
        "index": int(os.environ[env.REPLICA]) * int(os.environ["WORLD_SIZE"]) + rank,
        "local": local,
        "device": local,
        "incarnation": int(os.environ[env.ATTEMPT]) - 1,
        "host": os.environ[env.HOST],
    }


def _check_python(version: list[int]) -> None:
    """Raises UsageError unless this Python has cloudpickle and the client's version.

    cloudpickle sends bytecode, which another version of Python would crash on.
    """
    if list(sys.version_info[:2]) != version or importlib.util.find_spec("cloudpickle") is None:
        needed = ".".join(map(str, version))
        raise UsageError(f"the mesh's image needs cloudpickle, and Python {needed} like the program")


def main() -> None:
    config = _fetch_configuration()
    _check_python(config["python"])
    from slurm_ft.mesh.rank import TrainingFailed
    from slurm_ft.mesh.worker import Worker

    del sys.argv[1:]
    search_path.adopt(*config["sys_path"])
    progress.send("mesh_worker", state="waiting")
    try:
        Worker(config).run()
        return
    except TrainingFailed as failure:
        error = failure.error
    raise error  # as an uncaught exception of the program, which may start a just-in-time checkpoint


if __name__ == "__main__":
    main()
