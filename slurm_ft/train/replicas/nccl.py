"""Makes the NCCL or RCCL process group between replicas survive the death of a member.

torch ends the process after any NCCL error, and cannot abort a communicator that is still connecting: the first
collective waits for it while holding the lock that `abort` needs. So the group is created without torch's error
handling, and connects in a thread that can be left behind. torchft's timers and survivors.py do the aborting.

The thread is abandoned when a member is lost or cannot connect, or after SETUP_TIMEOUT. Unless the user has changed
that variable, later groups get a shorter limit (group_setup.py). RCCL 2.27.7 blocks while it connects, so an abandoned
thread may keep a core busy.

Importing this module needs only the standard library.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable
from concurrent import futures
from contextvars import ContextVar
from functools import partial
from typing import Any

from slurm_ft.train.patches import process_groups
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.torchft import ProcessGroupAborted
from slurm_ft.train.replicas.group_setup import SetupLimit, limit_of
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

ABORT_KEY = "slurm_ft_aborted"
MIN_RELAY_INTERVAL = 0.25
RELAY_POLLS_PER_SECOND = 64
"""The limit for all members of a group together."""

LAUNCH_SECONDS = 1.0
"""How long an abort waits for a running call. A slower one waits for the lost peer, and only the abort can end it."""

_nccl2_device: ContextVar[Any] = ContextVar("device", default=None)
"""The GPU of the group that this thread creates for torchft. The script's own groups keep torch's choice."""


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
        group = create_nccl2_group(create) if uses_nccl2() else GuardedGroup(create())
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


class AbortRelay:
    """Passes the abort of a group on to its `size` members: calls `abort()` when another one has failed.

    gloo closes its sockets, so its peers fail at once. NCCL's peers keep waiting until their timeout, and the
    controller cannot help, because no process has died. So a member that aborts sets a key in the quorum's store, which
    all poll.
    """

    def __init__(self, store: Any, size: int, abort: Callable[[], None]) -> None:
        self.lock = threading.RLock()
        """Held during an abort, so that it cannot hit the group of the next quorum."""
        self._store = store
        self._abort = abort
        self._interval = max(MIN_RELAY_INTERVAL, size / RELAY_POLLS_PER_SECOND)
        self._closed = threading.Event()
        self._failed = False
        self._thread = threading.Thread(target=self._run, name="slurm-ft abort relay", daemon=True)
        atexit.register(self._join)  # a thread that returns from torch during finalization crashes the process
        self._thread.start()

    def __enter__(self) -> None:
        """An exception in the enclosed block counts as this member's failure."""

    def __exit__(self, error_type: type[BaseException] | None, *details: object) -> None:
        self.close(failed=error_type is not None)

    def close(self, failed: bool) -> None:
        """Stops polling. With `failed`, notifies the other members in the background."""
        self._failed |= failed
        self._closed.set()

    def _join(self) -> None:
        self._closed.set()
        self._thread.join(1.0)

    def _run(self) -> None:
        with contextlib.suppress(RuntimeError):  # the store's replica has exited, which the controller handles
            while not self._closed.wait(self._interval):
                if self._store.check([ABORT_KEY]):
                    with self.lock:
                        if not self._closed.is_set():
                            self._abort()
                    break
            if self._failed:
                self._store.set(ABORT_KEY, "1")
        atexit.unregister(self._join)


class GuardedGroup:
    """Forwards all methods to a process group, and prevents it from being aborted in the middle of a call.

    An abort comes from another thread, and frees the communicator. Neither of torch's backends guards against that. The
    original one polls the freed communicator for the end of the launch, until TORCH_NCCL_NONBLOCKING_TIMEOUT. nccl2
    uses the freed memory, in a collective or in a second abort.
    """

    def __init__(self, group: Any) -> None:
        self._group = group
        self._is_aborted = False
        self._calling = threading.Lock()
        self._aborting = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._group, name)
        if not callable(attribute):
            return attribute

        def call(*args: Any, **kwargs: Any) -> Any:
            with self._calling:
                if self._is_aborted:
                    raise ProcessGroupAborted
                result = attribute(*args, **kwargs)
            self._on_result(result)
            return result

        return call

    def abort(self) -> None:
        """Aborts the group once, after a short wait for a running call."""
        with self._aborting:
            if self._is_aborted:
                return
            self._is_aborted = True
            if self._calling.acquire(timeout=LAUNCH_SECONDS):
                self._calling.release()
            self._group.abort()
            self._on_aborted()

    def _on_result(self, result: Any) -> None:
        """Lets a subclass see what a call has returned."""

    def _on_aborted(self) -> None:
        """Lets a subclass clean up, once."""


def uses_nccl2() -> bool:
    """Returns whether torchft's NCCL groups have torch's nccl2 backend, as they do from torch 2.16 on."""
    import torch

    nccl2 = getattr(torch.distributed.distributed_c10d, "ProcessGroupNCCL2", None)
    return nccl2 is not None and getattr(torch.distributed, "ProcessGroupNCCL", None) is nccl2


def create_nccl2_group(create: Callable[[], Any]) -> GuardedGroup:
    """Calls torchft's `create()` for a process group on the current GPU, and returns the group that it is to use.

    nccl2 ignores the current GPU, and derives one from the global rank, which torchft counts across the replicas.
    """
    import torch

    process_groups.default_nccl2_device(torch.distributed.ProcessGroupNCCL, _nccl2_device.get)
    token = _nccl2_device.set(torch.device("cuda", torch.cuda.current_device()))
    try:
        return Nccl2Group(create())
    finally:
        _nccl2_device.reset(token)


class Nccl2Group(GuardedGroup):
    """A GuardedGroup whose Works keep the group alive.

    nccl2's Works point to the group without owning it, and torchft frees the group right after an abort.
    """

    def _on_result(self, result: Any) -> None:
        if hasattr(result, "wait"):
            _keep_alive(self._group, owner=result)

    def _on_aborted(self) -> None:
        # Frees the tensors of unfinished Works, and raises their error. torch warns about a group that lacks it.
        with self._calling, contextlib.suppress(RuntimeError):
            self._group.shutdown()


def _keep_alive(group: Any, owner: Any) -> None:
    """Keeps `group` alive for as long as `owner` exists, as the argument of a finalizer that does nothing."""
    finalizer = weakref.finalize(owner, lambda _: None, group)
    finalizer.atexit = False
