"""Keeps quorum IDs increasing across restarts of the Lighthouse.

The Lighthouse has no option for its first ID, so dummy quorums advance it. With `--min-replicas` above 1, placeholders
must first fill two quorums, which takes one more second.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import re
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

from slurm_ft.run_folder import linked_files
from slurm_ft.train.replicas.lighthouse import LighthouseStatus, fetch_status
from slurm_ft.train.runtime.session import session_id

MARGIN = 100
"""Quorum IDs to skip, because the latest quorums may not be in the event log yet."""
RPC_TIMEOUT = timedelta(seconds=30)
HEARTBEAT_INTERVAL = timedelta(milliseconds=100)
REGISTER_TIMEOUT = timedelta(milliseconds=20)
THREADS = 16
MAX_TRIES = 10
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


def reserve(events: Path, folder: Path) -> int:
    """Returns the ID from which a new Lighthouse must count, and records it in `folder` for the next one.

    The log alone does not suffice: while the controller is down, it lacks all quorums of the previous Lighthouse.
    """
    record = folder / "first_quorum_id"
    session = session_id(events.parent)
    seen = highest_seen(events)
    first = seen + MARGIN if seen else 0
    with contextlib.suppress(FileNotFoundError, ValueError, KeyError):  # this is the job's first Lighthouse
        first = max(first, json.loads(linked_files.read(record))[session] + MARGIN)
    linked_files.write(record, json.dumps({session: first}))
    return first


def advance(torchft: ModuleType, address: str, above: int, members: int, heartbeat_timeout: float = 1.0) -> int:
    """Advances the quorum ID of an unpublished Lighthouse to at least `above`, and returns it.

    torchft's Manager reconfigures its process group only when the quorum ID changes, and a restarted Lighthouse counts
    from 1. A replica that saw its last ID again would keep its old group while its peers wait in a new one.

    The Lighthouse increments the ID whenever a member reports a failed commit, so one dummy member does that. It counts
    as alive for one more heartbeat timeout, which delays the first real quorum until all replicas have reconnected.

    `torchft` is the extension module, `members` the minimum quorum size, and `heartbeat_timeout` is in seconds.
    Raises RuntimeError or TimeoutError if the Lighthouse does not respond.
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
            size = _filled_quorum(torchft, address, client, members - 1, heartbeat_timeout).replica_world_size
        reached = 0
        while reached < above:
            reached = int(_quorum(client).quorum_id)
        return reached
    finally:
        server.shutdown()


def _quorum(client: Any) -> Any:
    needs_handle = "reconfigure_handle" in inspect.signature(client._quorum).parameters  # torchft's nightly
    return client._quorum(
        group_rank=0,
        step=0,
        checkpoint_metadata="",
        shrink_only=True,
        timeout=RPC_TIMEOUT,
        commit_failures=1,
        init_sync=False,
        **({"reconfigure_handle": ""} if needs_handle else {}),
    )


def _filled_quorum(torchft: ModuleType, address: str, client: Any, placeholders: int, heartbeat_timeout: float) -> Any:
    """Returns a quorum for which new placeholders make up the minimum size."""
    lighthouse = torchft.LighthouseClient(address, connect_timeout=RPC_TIMEOUT)
    names = [f"slurm-ft-placeholder:{uuid.uuid4().hex[:12]}" for _ in range(placeholders)]
    missing = names

    def send_heartbeats(first: int) -> None:
        for name in names[first::THREADS]:
            lighthouse.heartbeat(name)

    with ThreadPoolExecutor(THREADS + 1) as pool:
        # A request that times out stays registered, and is not sent the list of all members. On a busy node it may
        # time out before it has arrived.
        for tries in range(MAX_TRIES):
            wait([pool.submit(lighthouse.quorum, name, REGISTER_TIMEOUT * 2**tries) for name in missing])
            status = fetch_status(address, RPC_TIMEOUT.total_seconds()) or LighthouseStatus()
            missing = [name for name in missing if name not in status.heartbeats]
            if not missing:
                break
        quorum = pool.submit(_quorum, client)
        while wait([quorum], heartbeat_timeout / 5).not_done:
            wait([pool.submit(send_heartbeats, first) for first in range(THREADS)])
    return quorum.result()
