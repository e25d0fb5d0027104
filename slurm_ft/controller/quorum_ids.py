"""Keeps quorum IDs increasing across restarts of the Lighthouse."""

from __future__ import annotations

import contextlib
import re
import uuid
from concurrent.futures import Future, ThreadPoolExecutor, wait
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

MARGIN = 100
"""Quorum IDs to skip, because the latest quorums may not be in the event log yet."""
RPC_TIMEOUT = timedelta(seconds=30)
HEARTBEAT_INTERVAL = timedelta(milliseconds=100)
REGISTER_TIMEOUT = timedelta(milliseconds=20)
THREADS, MAX_TRIES = 16, 6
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


def advance(torchft: ModuleType, address: str, above: int, members: int, straggler_wait: float = 1.0) -> int:
    """Advances the quorum ID of an unpublished Lighthouse to at least `above`, and returns it.

    torchft's Manager reconfigures its process group only when the quorum ID changes, and a restarted Lighthouse counts
    from 1. A replica that saw its last ID again would keep its old group while its peers wait in a new one.

    The Lighthouse increments the ID whenever a member reports a failed commit, so one dummy member does that. It counts
    as alive for one more heartbeat timeout, which delays the first real quorum until all replicas have reconnected.

    `torchft` is the extension module, `members` the minimum quorum size, and `straggler_wait` the seconds for which the
    Lighthouse waits for a silent member. Raises RuntimeError or TimeoutError if the Lighthouse does not respond.
    """
    server = torchft.ManagerServer(
        replica_id=f"slurm-ft-{uuid.uuid4()}",
        lighthouse_addr=address,
        hostname="127.0.0.1",
        bind="127.0.0.1:0",
        store_addr="",
        world_size=1,
        heartbeat_interval=HEARTBEAT_INTERVAL,
        connect_timeout=RPC_TIMEOUT,
        quorum_retries=0,
    )
    try:
        client = torchft.ManagerClient(server.address(), connect_timeout=RPC_TIMEOUT)
        # The members of the last quorum can always form the next one, even below the minimum. So placeholders fill two
        # quorums: the first admits them, and the second, which may only shrink, has none of the same ones to admit.
        size = members
        while size > 1:
            lighthouse = torchft.LighthouseClient(address, connect_timeout=RPC_TIMEOUT)
            size = _filled_quorum(client, lighthouse, members - 1, straggler_wait).replica_world_size
        reached = 0
        while reached < above:
            reached = int(_quorum(client, RPC_TIMEOUT).quorum_id)
        return reached
    finally:
        server.shutdown()


def _quorum(client: Any, timeout: timedelta) -> Any:
    return client._quorum(
        group_rank=0,
        step=0,
        checkpoint_metadata="",
        shrink_only=True,
        timeout=timeout,
        commit_failures=1,
        init_sync=False,
    )


def _filled_quorum(client: Any, lighthouse: Any, placeholders: int, straggler_wait: float) -> Any:
    """Returns a quorum for which new placeholders make up the minimum size."""
    names = [f"slurm-ft-placeholder:{uuid.uuid4().hex[:12]}" for _ in range(placeholders)]

    def register(name: str, timeout: timedelta) -> None:
        # A request that times out stays registered, and is not sent the list of all members.
        with contextlib.suppress(TimeoutError, RuntimeError):
            lighthouse.quorum(name, timeout)

    with ThreadPoolExecutor(THREADS) as pool:
        for tries in range(MAX_TRIES):  # on a busy node, a request may time out before it has arrived
            wait([pool.submit(register, name, REGISTER_TIMEOUT * 2**tries) for name in names])
            quorum: Future[Any] = pool.submit(_quorum, client, timedelta(seconds=straggler_wait + 2**tries))
            while wait([quorum], straggler_wait / 3).not_done:
                wait([pool.submit(lighthouse.heartbeat, name) for name in names])
            if quorum.exception() is None:
                break
    return quorum.result()
