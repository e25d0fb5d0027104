"""Aborts collectives with a lost replica, in any program that uses torchft's Manager.

When a process dies, the kernel closes its connections and its peers notice at once. When a node dies or is partitioned,
the connections stay open, and the survivors wait for the process group timeout. The controller detects the loss sooner,
and notifies the ranks through their agents. `abort_member` then shuts down the connections of each process group whose
quorum contains that replica, which makes gloo fail its operations. (gloo's own `abort` would wait for the hung
operations.) torchft does the rest: the sync step does not commit, and the next quorum creates a new group.

The command never hits that new group. A replica's ID changes with each start, or with each node under slurm-ft's
Manager, and the controller sends the command before it starts the next attempt. A new quorum waits until a running
abort is done.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from slurm_ft import env
from slurm_ft.faults import link
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.torchft_internals import ClientProxy, ManagerView, inner_group, rendezvous_port
from slurm_ft.train.patches.versions import imported_versions
from slurm_ft.train.runtime import managers, progress
from slurm_ft.train.runtime.communication.connections import bytes_moved, open_connections, shut_down
from slurm_ft.train.runtime.monitors import protection

if TYPE_CHECKING:
    from slurm_ft.wire.rank_packets import Send

TIMEOUT_VARIABLES = {
    "timeout": "TORCHFT_TIMEOUT_SEC",
    "quorum_timeout": "TORCHFT_QUORUM_TIMEOUT_SEC",
    "connect_timeout": "TORCHFT_CONNECT_TIMEOUT_SEC",
}
POLL_INTERVAL = 0.05
"""Seconds between polls while a process group is being configured."""

SLOW_QUORUM = 1.0
"""Seconds that a rank waits for a quorum before it notifies its agent."""

SLOW_SETUP = 15.0
"""Seconds that a rank waits for its peers to connect before it notifies its agent. That is longer than a healthy setup,
and than the test of a link."""

lost: dict[str, float] = {}
"""When the agent reported each replica ID as lost (time.monotonic()). An ID is removed when it rejoins a quorum."""

_managers: weakref.WeakKeyDictionary[Any, WatchedManager] = weakref.WeakKeyDictionary()
_is_member = False  # as far as the agent knows

_configuring = threading.local()
"""Its `watched` attribute is the WatchedManager whose process group this thread is configuring. `reported_at` is when
the thread began that, or last told the agent that it waits."""


class WatchedManager:
    """Tracks the quorum members of one Manager and the connections of its process group.

    torchft's quorum thread calls `on_quorum` and `configure`, and the thread that listens to the agent `abort_member`.
    The lock is never held while `configure` blocks, because an abort is what unblocks it.
    """

    def __init__(self, group: Any) -> None:
        self.members: frozenset[str] = frozenset()
        self.aborted = False  # a member of the current quorum is lost, so its group cannot form
        self.is_shut_down = False  # set by slurm-ft's Manager only
        self.requested_at: float | None = None  # time.monotonic() of the pending quorum request
        self.reductions: Any = None  # set by slurm-ft's Manager only; see reductions.py
        self.store_port: int | None = None  # of this replica's store, which may run in this process
        self._group = group
        self._is_abandoned = False
        self._quorum_id: int | None = None
        self._lock = threading.Lock()
        self._preexisting: frozenset[str] | None = None  # during configure(): the connections that existed before
        self._connections: frozenset[str] = frozenset()

    def on_quorum(self, members: Iterable[str], quorum_id: int | None = None) -> None:
        """Records a new quorum. Blocks while an abort of the previous one is running."""
        with self._lock:
            self.members = frozenset(members)
            self._quorum_id = quorum_id
            self.aborted = False
            for member in self.members:
                lost.pop(member, None)

    def configure(self, configure: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Calls the process group's `configure`, and records the connections that it opens."""
        with self._lock:
            preexisting = frozenset(open_connections())
            self._preexisting = preexisting
            self._connections = frozenset()
            if self.reductions is not None:
                self.reductions.begin()
        began = time.monotonic()
        _configuring.watched = self
        _configuring.reported_at = began
        try:
            result = configure(*args, **kwargs)
        finally:
            _configuring.watched = None
            has_reported_wait = _configuring.reported_at > began
            if has_reported_wait:
                progress.send("wait_ended")
            self._end_configure(preexisting)
        if len(self.members) > 1:
            self._raise_injected_fault()
        return result

    def _end_configure(self, preexisting: frozenset[str]) -> None:
        with self._lock:
            if not self._is_abandoned:
                self._connections = frozenset(open_connections()) - preexisting
            self._preexisting = None
            if self.aborted:  # the group may have formed just before the abort, or have been left half connected
                self._abort_locked()

    def _raise_injected_fault(self) -> None:
        """Fails the new process group if `slurm-ft inject` has broken this rank's link."""
        error = link.error()
        if error is not None:
            self.abort()
            raise error

    def abort_member(self, member: str, quorum_id: int | None = None) -> bool:
        """Aborts the process group if `member` is in the current quorum, and returns whether it did."""
        with self._lock:
            is_about_other_quorum = quorum_id is not None and quorum_id != self._quorum_id
            if member not in self.members or is_about_other_quorum:
                return False
            lost[member] = time.monotonic()
            self.members -= {member}
            self.aborted = True
            members = self.members
            self._abort_locked()
        self._interrupt_configure(members)
        return True

    def _interrupt_configure(self, members: frozenset[str]) -> None:
        """Shuts down the connections that a running `configure` of gloo opens and may block on, until it returns."""
        while True:
            with self._lock:
                if self._preexisting is None:  # no `configure` is running
                    return
                has_new_quorum = self.members is not members
                if has_new_quorum or not is_gloo(self._group):
                    return
                shut_down(frozenset(open_connections()) - self._preexisting, self._served_ports())
            threading.Event().wait(POLL_INTERVAL)

    def _served_ports(self) -> list[int]:
        """Returns the ports of the stores in this process. Peers may already use them for their next quorum."""
        return [port for port in (self.store_port, rendezvous_port(self._group)) if port is not None]

    def is_aborted(self) -> bool:
        return self.aborted

    def quorum_id(self) -> int | None:
        return self._quorum_id

    def traffic(self) -> int:
        """Returns the bytes that have moved over the process group's TCP connections."""
        return bytes_moved(self._connections)

    def abort(self) -> None:
        """Aborts the current process group unconditionally."""
        with self._lock:
            self._abort_locked()

    def abandon(self) -> None:
        """Aborts the process group for good, so that the caller can form another without waiting for `configure`.

        A `configure` that is still running closes no connections, because it cannot tell its own from the next group's.
        """
        with self._lock:
            self._is_abandoned = True
            self.aborted = True
            self._abort_locked()

    def _abort_locked(self) -> None:
        if self._preexisting is not None:  # the group is still forming; see _interrupt_configure and _end_configure
            return
        if is_gloo(self._group):
            shut_down(self._connections, self._served_ports())
            if self.reductions is not None:
                self.reductions.abort()
        else:  # NCCL closes its own connections. Breaking them first would report an error to torch's watchdog.
            self._group.abort()


def is_gloo(group: Any) -> bool:
    """Returns whether `group` is, or wraps, torchft's in-process gloo group."""
    return _is_or_wraps(group, "ProcessGroupGloo")


def is_nccl(group: Any) -> bool:
    """Returns whether `group` is, or wraps, torchft's in-process NCCL or RCCL group."""
    return _is_or_wraps(group, "ProcessGroupNCCL")


def _is_or_wraps(group: Any, class_name: str) -> bool:
    while group is not None:
        if any(kind.__name__ == class_name for kind in type(group).__mro__):
            return True
        group = inner_group(group)
    return False


class _SurvivorClient(ClientProxy):
    """Passes each quorum to a WatchedManager before the Manager sees it. A request waits at least `min_timeout`."""

    def __init__(self, client: Any, watched: WatchedManager, min_timeout: timedelta) -> None:
        super().__init__(client)
        self._watched = watched
        self._min_timeout = min_timeout

    def request_quorum(self, *args: Any, **kwargs: Any) -> Any:
        if "timeout" in kwargs:
            kwargs["timeout"] = max(kwargs["timeout"], self._min_timeout)
        self._watched.requested_at = time.monotonic()
        try:
            quorum = super().request_quorum(*args, **kwargs)
        finally:
            self._watched.requested_at = None
        self._watched.on_quorum(quorum.replica_ids, quorum.quorum_id)
        return quorum


def configure_aborted() -> bool:
    """Returns whether the process group that this thread is configuring has lost a member, and reports a long wait.

    Only waits that have a timeout call this. Their timeout may exceed the hang timeout, so without the report, one
    silent link would get all members restarted as hung.
    """
    watched = getattr(_configuring, "watched", None)
    if watched is None:
        return False
    if time.monotonic() - _configuring.reported_at > SLOW_SETUP:
        _configuring.reported_at = time.monotonic()
        progress.send("waits")
    return bool(watched.aborted)


def watched(manager: Any) -> WatchedManager | None:
    """Returns the tracker of a Manager, or None if it has none."""
    return _managers.get(manager)


def _all_watched() -> list[WatchedManager]:
    """Returns the trackers of all Managers, as a copy, because another thread may add one."""
    return list(_managers.values())


def not_lost(members: Iterable[str]) -> list[str]:
    """Returns the members that the agent has not reported as lost."""
    return [name for name in members if name not in lost]


def abort_member(member: str, quorum_id: int | None = None) -> int:
    """Aborts every process group whose quorum contains `member`, and returns their number.

    With `quorum_id`, the member is only known to be missing from that quorum, and may have joined a later one.
    """
    if quorum_id is None:
        lost[member] = time.monotonic()
    aborted = 0
    for tracker in _all_watched():
        if tracker.abort_member(member, quorum_id):
            aborted += 1
    return aborted


def abort_all() -> int:
    """Aborts the process groups of all Managers, for fault injection. Returns their number."""
    trackers = _all_watched()
    for tracker in trackers:
        tracker.abort()
    return len(trackers)


def waiting_since() -> float | None:
    """Returns when this rank made its pending quorum request (time.monotonic()), or None if there is none."""
    return min(_pending_requests(), default=None)


def _pending_requests() -> set[float]:
    """Returns the times of all pending quorum requests."""
    times = (tracker.requested_at for tracker in _all_watched())
    return {requested_at for requested_at in times if requested_at is not None}


def _report_changes(report: Send) -> None:
    """Notifies the agent of each slow quorum, and when the last Manager is gone. Runs forever, in its own thread.

    A slow quorum suggests that another replica hangs. This polls, because a script may just drop its Manager, and a
    finalizer must not take the channel's lock.
    """
    reported = set[float]()
    while True:
        time.sleep(SLOW_QUORUM / 2)
        _report_departure(report)
        pending = _pending_requests()
        is_newly_slow = any(time.monotonic() - requested_at > SLOW_QUORUM for requested_at in pending - reported)
        if is_newly_slow:
            report("waits")
            reported = pending
        still_waits = bool(pending & reported)
        if still_waits and env.MAJORITY in os.environ:
            report("asks")


def _report_departure(report: Send) -> None:
    global _is_member
    if _is_member and all(tracker.is_shut_down for tracker in _all_watched()):
        _is_member = False
        report("member_left")


def install(module: Any, timeouts: Mapping[str, float], report: Send) -> None:
    """Tracks every Manager that is created from now on. `module` is torchft.manager.

    `timeouts` are defaults in seconds; the program's arguments and torchft's environment variables override them.
    Only `min_quorum` is a lower limit.
    `report(kind, **fields)` receives each Manager's replica ID and effective timeouts.
    """

    def arguments() -> dict[str, timedelta]:
        unset = [name for name, variable in TIMEOUT_VARIABLES.items() if variable not in os.environ]
        return {name: timedelta(seconds=timeouts[name]) for name in unset if name in timeouts}

    min_quorum = timedelta(seconds=timeouts.get("min_quorum", 0.0))
    torchft_patches.hook_manager_init(module, arguments, lambda manager: _watch(manager, report, min_quorum))
    threading.Thread(target=_report_changes, args=(report,), name="slurm-ft quorums", daemon=True).start()


def _watch(manager: Any, report: Send, min_quorum: timedelta) -> None:
    """Starts to track a new Manager's quorums and connections, and reports the Manager to the agent."""
    from slurm_ft.train.runtime import shared_runs  # the hooks must load in an old Python

    global _is_member
    view = ManagerView(manager)
    # slurm-ft's Manager checks its global batch in each vote.
    shared_runs.check_manager(view.min_replica_size, checks_batch=hasattr(manager, "has_constant_batch"))
    watched = WatchedManager(view.process_group)
    torchft_patches.wrap_configure(view.process_group, watched.configure)
    view.client = _SurvivorClient(view.client, watched, min_quorum)
    _managers[manager] = watched
    _is_member = True
    managers.add(manager)
    minimum = view.min_replica_size
    # The user's own Lighthouse may also serve replicas outside this run, which count toward the minimum.
    needed_from_run = minimum if env.MAJORITY in os.environ else 1
    report(
        "member",
        id=view.replica_id,
        timeouts=view.timeouts,
        min_replica_size=needed_from_run,
        versions=imported_versions(),
        uses_gloo=is_gloo(view.process_group) or _is_or_wraps(view.process_group, "ProcessGroupBabyGloo"),
    )
    protection.update(peers=True, min_replicas=minimum)
    watched.store_port = view.store.port
