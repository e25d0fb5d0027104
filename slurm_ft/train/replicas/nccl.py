"""Makes the NCCL or RCCL process group between replicas survive the death of a member.

torch ends the process after any NCCL error, and cannot abort a communicator that is still connecting: the first
collective waits for it while holding the lock that `abort` needs. So the group is created without torch's error
handling, and connects in a thread that can be left behind. torchft's timers and survivors.py do the aborting.

The thread is abandoned when a member is lost or cannot connect, or after SETUP_TIMEOUT. Unless the user has changed
that variable, later groups get a shorter limit (setup_limit.py). RCCL 2.27.7 blocks while it connects, so an abandoned
thread may keep a core busy.

Importing this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from concurrent import futures
from functools import partial
from typing import Any

from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.replicas import nccl2
from slurm_ft.train.replicas.abort_relay import AbortRelay
from slurm_ft.train.replicas.guarded_group import GuardedGroup
from slurm_ft.train.replicas.setup_limit import SetupLimit, limit_of
from slurm_ft.train.runtime.stopping import nccl_errors

GROUP_ENVIRONMENT = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",  # would turn error handling back on
    # After an error, the watchdog and its monitor sleep for minutes to allow a dump. Freeing the group joins them.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
}
"""torch reads these when it creates a group. For the groups within a replica, see runtime/stopping/nccl_errors.py."""

SETUP_TIMEOUT = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
DEFAULT_SETUP_SECONDS = 300
"""torchft defaults to the timeout of one collective, which is too short to connect many nodes."""

FIRST_COLLECTIVE_SECONDS = 30.0
POLL_INTERVAL = 0.01

_relays: dict[Any, AbortRelay] = {}
"""The relay of each torchft process group's last quorum."""


def install(module: Any, aborted: Callable[[], bool]) -> None:
    """Patches torchft's ProcessGroupNCCL. `module` is torchft.process_group.

    `aborted()` returns whether the group that the calling thread configures has lost a member.
    """

    def create(original: Any, owner: Any, store: Any, rank: int, size: int) -> Any:
        connect = partial(original, owner, store, rank, size)
        if size == 1:
            return _set_up(connect, aborted, SetupLimit())
        # A member that cannot connect must not keep the others waiting. NCCL blocks `store` meanwhile.
        relay_store = store.clone()
        peer_failed = threading.Event()
        relay = AbortRelay(relay_store, size, peer_failed.set)
        try:
            group = _set_up(connect, lambda: aborted() or peer_failed.is_set(), limit_of(owner))
        except Exception:
            relay.close(failed=True)
            raise
        relay.close(failed=False)
        _relays[owner] = AbortRelay(relay_store, size, owner.abort)
        return group

    os.environ.setdefault(SETUP_TIMEOUT, str(DEFAULT_SETUP_SECONDS))
    torchft_patches.cancel_timers_on_error(module)
    torchft_patches.wrap_nccl_group(module, create, _abort)


def _abort(original: Any, owner: Any, errored: bool = True) -> None:
    """Aborts the group of `owner`, and tells the other members if it has `errored`.

    torchft also calls this, without `errored`, before it creates the next group.
    """
    relay = _relays.get(owner)
    if relay is None:
        original(owner, errored)
        return
    with relay.lock:
        relay.close(errored)
        original(owner, errored)
        if _relays.get(owner) is relay:  # or the group of each link test would stay in memory
            del _relays[owner]


def _set_up(create: Callable[[], Any], aborted: Callable[[], bool], limit: SetupLimit) -> Any:
    """Returns the group from `create()` once it is connected."""
    import torch

    from slurm_ft.train.replicas import streams

    seconds = float(os.environ[SETUP_TIMEOUT])
    if seconds == DEFAULT_SETUP_SECONDS:  # the user's value holds
        seconds = min(seconds, limit.seconds)
    began = time.monotonic()
    result: futures.Future[Any] = futures.Future()
    arguments = create, torch.cuda.current_device(), result
    priority = {streams.PRIORITY_VARIABLE: "1" if streams.has_high_priority() else "0"}
    with nccl_errors.environment(GROUP_ENVIRONMENT | priority):
        threading.Thread(target=_connect, args=arguments, name="slurm-ft nccl setup", daemon=True).start()
        while not futures.wait([result], POLL_INTERVAL).done:
            # cancel() fails if the thread has just delivered its result, which is then used.
            if aborted() and result.cancel():
                raise ConnectionAbortedError("a member of this quorum was lost, or cannot connect")
            if time.monotonic() > began + seconds and result.cancel():
                limit.on_expired()
                raise TimeoutError(f"the replicas did not connect within {seconds:g} s ({SETUP_TIMEOUT})")
    group = result.result()
    limit.on_connected(time.monotonic() - began)
    return group


def _connect(create: Callable[[], Any], device: int, result: futures.Future[Any]) -> None:
    """Creates a group and completes one collective in it. Aborts the group if that fails or `result` is canceled."""
    import torch

    from slurm_ft.train.replicas import streams

    group = None
    try:
        torch.cuda.set_device(device)
        group = nccl2.adapted(create) if nccl2.is_in_use() else GuardedGroup(create())
        stream = torch.cuda.Stream(priority=streams.priority())  # does not wait for the kernels of the training step
        with torch.cuda.stream(stream):
            group.allreduce([torch.zeros(1, device="cuda")], torch.distributed.AllreduceOptions()).wait()
        deadline = time.monotonic() + FIRST_COLLECTIVE_SECONDS
        while not stream.query() and not result.cancelled():
            if time.monotonic() > deadline:
                raise TimeoutError("the replicas have connected, but their first all-reduce does not complete")
            time.sleep(POLL_INTERVAL)
        result.set_result(group)
    except Exception as error:
        with contextlib.suppress(futures.InvalidStateError):
            result.set_exception(error)
        if group is not None:
            group.abort()
