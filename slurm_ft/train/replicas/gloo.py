"""Lets a rank give up a gloo process group that is still connecting.

Of each pair of members, one waits for the other to connect. If that one has died or given up, gloo waits for five
times the group's timeout, and there is no connection that survivors.py could shut down. So the group connects in a
thread that can be left behind, as with NCCL.

Importing this module needs only the standard library.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent import futures
from typing import Any

from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.replicas.setup_limit import SetupLimit, limit_of
from slurm_ft.util.threads import in_thread

POLL_INTERVAL = 0.05


def install(module: Any, aborted: Callable[[], bool]) -> None:
    """Patches torchft's ProcessGroupGloo. `module` is torchft.process_group.

    `aborted()` returns whether the group that the calling thread configures has lost a member.
    """

    def create(original: Any, owner: Any, store: Any, rank: int, size: int) -> Any:
        limit = limit_of(owner) if size > 1 else SetupLimit()
        began = time.monotonic()
        result = in_thread("slurm-ft gloo setup", lambda: original(owner, store, rank, size))
        while not futures.wait([result], POLL_INTERVAL).done:
            if aborted():
                raise ConnectionAbortedError("a member of this quorum was lost, or cannot connect")
            waited = time.monotonic() - began
            if waited > limit.seconds:
                limit.on_expired()
                raise TimeoutError(f"the replicas did not connect within {waited:.0f} s")
        group = result.result()
        limit.on_connected(time.monotonic() - began)
        return group

    torchft_patches.wrap_gloo_group(module, create)
