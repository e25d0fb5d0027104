"""Ends a collective between replicas when it makes no progress, rather than after a fixed time.

A dead peer needs no timeout: its agent reports it (survivors.py). So the process group's timeout only has to catch a
hung one, and here it counts the time without progress. Progress is a collective that completes, data on gloo's
connections, or a state transfer that the quorum waits for. The limit also grows with the step time and with the waits
of recent commits, and doubles each time it expires. A member that is being healed also outlasts its peers' passes.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from typing import Any, Protocol

import torch

from slurm_ft.core import vote_errors
from slurm_ft.train.patches.torchft import replace_timeouts
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas import streams, survivors
from slurm_ft.train.replicas.reductions import has_future
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.timeouts import default_timeouts

NO_TIMEOUT = timedelta(days=1)
"""Replaces a timeout of torchft whose job the watchdog or the controller's hang detector does."""
FACTOR = 3.0
"""A collective may wait this many step times, or this many times as long as recent ones did."""
FIRST_STEP_FACTOR = 10.0
"""Multiplies the timeout until this rank has committed with every member, because a new one may be compiling."""
POLL_INTERVAL = 0.5
MIN_BYTES = 4096
"""Less traffic per poll, such as heartbeats, is not progress."""


class StallingManager(Protocol):
    """What the watchdog and the heal barrier use of a Manager to end a wait that makes no progress."""

    @property
    def last_quorum(self) -> Any: ...
    @property
    def step_seconds(self) -> float: ...
    @property
    def idle_seconds(self) -> float: ...
    def errored(self) -> Any: ...
    def report_error(self, e: Exception) -> None: ...
    def transfer_is_moving(self) -> bool: ...


class StallLimit:
    """The seconds for which collectives may make no progress."""

    def __init__(self, timeout: float) -> None:
        self._base = timeout
        self._waits: deque[float] = deque(maxlen=32)  # the longest stall before each recent commit
        self._longest = 0.0  # the longest stall since the last vote
        self._expired = 0.0  # the stall that last exceeded the limit, until the next commit
        self._known: set[str] = set()  # the replicas with which this rank has committed
        self._new: set[str] = set()  # the other members of the current quorum

    def on_members(self, members: Iterable[str]) -> None:
        """Records the replica IDs of the current quorum.

        Their random suffix is ignored, because a replica that has restarted compiles before it joins.
        """
        self._new = {_without_suffix(member) for member in members} - self._known

    @property
    def _may_compile(self) -> bool:
        """Whether a member may be compiling, because this rank has not committed with it yet."""
        return bool(self._new) or not self._waits

    def seconds(self, step_seconds: float) -> float:
        """Returns the current limit, for a training step that usually takes `step_seconds`."""
        limit = self._base
        if self._may_compile:
            limit *= FIRST_STEP_FACTOR
        if self._waits:
            limit = max(limit, FACTOR * max(step_seconds, *self._waits))
        return max(limit, 2 * self._expired)

    def is_exceeded(self, stalled: float, step_seconds: float) -> bool:
        """Records a stall of `stalled` seconds. Returns whether it exceeds the limit, which then doubles."""
        self._longest = max(self._longest, stalled)
        if stalled <= self.seconds(step_seconds):
            return False
        self._expired = stalled
        return True

    def on_link_failure(self) -> None:
        """Takes back the doubling: no member was slow."""
        self._expired = 0.0

    def on_vote(self, committed: bool) -> None:
        """Ends a sync step. A committed one shows how long a healthy step may stall."""
        if committed:
            self._waits.append(0.0 if self._may_compile else self._longest)
            self._known = self._known | self._new
            self._new = set()
            self._expired = 0.0
        self._longest = 0.0


def _without_suffix(replica_id: str) -> str:
    name, _, _ = replica_id.rpartition(":")
    return name if name else replica_id


def _has_run(event: Any, work: Any) -> bool:
    """Returns whether the GPU has reached `event`. Until then, `work` keeps the collective's tensors allocated."""
    return bool(event.query())


class Watchdog:
    """Watches the collectives of a Manager's gloo or NCCL process group, in a thread that ends with the Manager."""

    def __init__(self, manager: StallingManager, watched: survivors.WatchedManager) -> None:
        view = ManagerView(manager)
        self._owner = weakref.ref(manager)
        self._watched = watched
        configured = default_timeouts().get("collective")
        self._timeout_seconds = configured if configured else view.timeouts["process_group"]
        self.limit = StallLimit(self._timeout_seconds)
        self._gloo = survivors.is_gloo(view.process_group)
        self._lock = threading.Lock()  # guards removals from `_pending`; the launching thread only appends
        self._pending: deque[Callable[[], bool]] = deque()  # whether each collective has completed, oldest first
        self._launching = False
        self._moved_at = time.monotonic()  # the last sign of progress
        self._asked_at = self._moved_at  # the last query of the peers
        self._traffic = 0
        self._side_stream: Any = None
        replace_timeouts(view.process_group, self._gloo, NO_TIMEOUT, self.launching, self._track)
        device = None if self._gloo else torch.accelerator.current_device_index()
        threading.Thread(target=self._run, args=(device,), name="slurm-ft watchdog", daemon=True).start()

    @contextlib.contextmanager
    def launching(self) -> Iterator[None]:
        """Watches a wait on the host like a collective. For example, NCCL may block while it connects to a peer."""
        if not self._is_busy():
            self._moved_at = time.monotonic()
        self._launching = True
        try:
            yield
        finally:
            self._launching = False

    def _track(self, work: Any) -> None:
        """Adds a launched collective to `_pending`."""
        if work is None:
            return
        if self._gloo:
            if has_future(work):  # a reference to the Work itself would keep the connections of an aborted group open
                self._pending.append(work.get_future().done)
            return
        # After a network error, NCCL's Work counts as completed although its kernel still blocks the stream.
        if self._side_stream is None:
            self._side_stream = torch.cuda.Stream(priority=streams.priority())
        with torch.cuda.stream(self._side_stream):
            work.wait()
        self._pending.append(functools.partial(_has_run, self._side_stream.record_event(), work))

    def _is_busy(self) -> bool:
        """Drops the completed collectives, which count as progress. Returns whether any wait remains."""
        with self._lock:
            while self._pending and self._pending[0]():
                self._pending.popleft()
                self._moved_at = time.monotonic()
            return self._launching or bool(self._pending)

    def on_vote(self, committed: bool) -> None:
        self.limit.on_members(self._watched.members)
        self.limit.on_vote(committed)
        self.reset()

    def reset(self) -> None:
        """Forgets the collectives so far. Those of an aborted group may never complete."""
        with self._lock:
            self._pending.clear()

    def _run(self, device: int | None) -> None:
        if device is not None:
            torch.accelerator.set_device_index(device)
        while self._check():
            time.sleep(POLL_INTERVAL)

    def _check(self) -> bool:
        """Fails the sync step if its collectives have stalled. Returns whether the Manager still exists."""
        manager = self._owner()
        if manager is None:
            return False
        is_waiting = manager.errored() is None and self._is_busy()
        if is_waiting and time.monotonic() - self._moved_at > POLL_INTERVAL:
            self._check_stall(manager)
        return True

    def _check_stall(self, manager: StallingManager) -> None:
        if self._data_flows() or self._state_flows(manager):
            self._moved_at = time.monotonic()
        stalled = time.monotonic() - self._moved_at
        self.limit.on_members(self._watched.members)
        peers_may_compute = stalled < FACTOR * manager.idle_seconds
        if not peers_may_compute and self.limit.is_exceeded(stalled, manager.step_seconds):
            message = vote_errors.STALLED.format(stalled)
            ManagerView(manager).logger.warn(message)
            manager.report_error(TimeoutError(message))

    def _data_flows(self) -> bool:
        """Returns whether the group's TCP connections have carried data since the last call."""
        before = self._traffic
        self._traffic = self._watched.traffic()
        return self._traffic - before > MIN_BYTES

    def _state_flows(self, manager: StallingManager) -> bool:
        """Returns whether the quorum waits for a heal that makes progress. Asks the peers three times per timeout."""
        quiet_seconds = time.monotonic() - max(self._moved_at, self._asked_at)
        if quiet_seconds < self._timeout_seconds / 3:
            return False
        self._asked_at = time.monotonic()
        is_moving = manager.transfer_is_moving()
        if is_moving:
            progress.send("waits")  # or the hang detector would blame this replica
        return is_moving
