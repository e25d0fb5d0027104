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
"""Ids above the highest recorded one: for quorums that came last and are not in the events yet."""
RPC_TIMEOUT = timedelta(seconds=30)
BLOCK = 1 << 20
SESSION = b'"event":"run_started"'
FOUND = re.compile(rb'"quorum_id":(\d+)')


def highest_seen(events: Path) -> int:
    """The highest quorum id in the events of the present job; 0 when there is none.

    Ranks of an earlier job of the run are gone, and their ids with them.
    """
    highest = 0
    with contextlib.suppress(FileNotFoundError), open(events, "rb", buffering=BLOCK) as file:
        for line in file:
            if SESSION in line:
                highest = 0
            highest = max(highest, *(int(number) for number in FOUND.findall(line)), 0)
    return highest


def advance(torchft: ModuleType, address: str, above: int, members: int) -> int:
    """Bring the Lighthouse at `address`, which nobody knows yet, to an id of at least `above`; gives the id.

    torchft's Manager makes a new process group only when the id of its quorum differs from the last one. So after a
    restart of the Lighthouse, which counts from 1, a replica whose last id happens to come again would keep its old
    group while the others wait for it in a new one. It takes the next id whenever a member reports a failed commit:
    so members of our own do, about 2,000 times a second. They count as alive for another heartbeat time-out, for which
    the first quorum of the ranks waits, so nobody is left behind.

    `torchft` is its extension module, `members` how many a quorum needs at least. Raises RuntimeError or
    TimeoutError, as torchft does, when the Lighthouse does not answer.
    """
    name = f"slurm-ft-{uuid.uuid4()}"
    others = [
        threading.Thread(target=_ask, args=(torchft, address, f"{name}-{number}", above), daemon=True)
        for number in range(1, members)
    ]
    for other in others:
        other.start()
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
    for other in others:
        other.join()
    return reached


def _ask(torchft: ModuleType, address: str, name: str, above: int) -> None:
    """One more member, where a quorum needs several."""
    client = torchft.LighthouseClient(address, connect_timeout=RPC_TIMEOUT)
    while int(client.quorum(name, RPC_TIMEOUT).quorum_id) < above:
        pass
