"""Keeps quorum IDs increasing across restarts of the Lighthouse."""

from __future__ import annotations

import contextlib
import re
import threading
import uuid
from datetime import timedelta
from pathlib import Path
from types import ModuleType

MARGIN = 100
"""Quorum IDs to skip, because the latest quorums may not be in the event log yet."""
RPC_TIMEOUT = timedelta(seconds=30)
READ_BUFFER_BYTES = 1 << 20
SESSION_START = b'"event":"run_started"'
QUORUM_ID = re.compile(rb'"quorum_id":(\d+)')


def highest_seen(events: Path) -> int:
    """Returns the highest quorum ID logged in the current job, or 0. No rank of an earlier job is still running."""
    highest = 0
    with contextlib.suppress(FileNotFoundError), open(events, "rb", buffering=READ_BUFFER_BYTES) as file:
        for line in file:
            if SESSION_START in line:
                highest = 0
            highest = max(highest, *(int(number) for number in QUORUM_ID.findall(line)), 0)
    return highest


def advance(torchft: ModuleType, address: str, above: int, members: int) -> int:
    """Advances the quorum ID of an unpublished Lighthouse to at least `above`, and returns it.

    torchft's Manager reconfigures its process group only when the quorum ID changes, and a restarted Lighthouse counts
    from 1. A replica that saw its last ID again would keep its old group while its peers wait in a new one.

    The Lighthouse increments the ID whenever a member reports a failed commit, so dummy members do that about 2,000
    times per second. They count as alive for one more heartbeat timeout, which delays the first real quorum until all
    replicas have reconnected.

    `torchft` is the extension module, and `members` the minimum quorum size. Raises RuntimeError or TimeoutError if the
    Lighthouse does not respond.
    """
    name = f"slurm-ft-{uuid.uuid4()}"
    threads = [
        threading.Thread(target=_join_quorums, args=(torchft, address, f"{name}-{number}", above), daemon=True)
        for number in range(1, members)
    ]
    for thread in threads:
        thread.start()
    server = torchft.ManagerServer(
        replica_id=f"{name}-0",
        lighthouse_addr=address,
        hostname="127.0.0.1",
        bind="127.0.0.1:0",
        store_addr="",
        world_size=1,
        heartbeat_interval=timedelta(milliseconds=100),
        connect_timeout=RPC_TIMEOUT,
        quorum_retries=0,
    )
    try:
        client = torchft.ManagerClient(server.address(), connect_timeout=RPC_TIMEOUT)
        reached = 0
        while reached < above:
            quorum = client._quorum(
                group_rank=0,
                step=0,
                checkpoint_metadata="",
                shrink_only=False,
                timeout=RPC_TIMEOUT,
                commit_failures=1,
                init_sync=False,
            )
            reached = int(quorum.quorum_id)
    finally:
        server.shutdown()
    for thread in threads:
        thread.join()
    return reached


def _join_quorums(torchft: ModuleType, address: str, name: str, above: int) -> None:
    """Joins quorums as an additional dummy member until their ID reaches `above`."""
    client = torchft.LighthouseClient(address, connect_timeout=RPC_TIMEOUT)
    while int(client.quorum(name, RPC_TIMEOUT).quorum_id) < above:
        pass
