"""Keeps collectives off the GPU while a member of the quorum may still fetch state from it.

A `PeerTransport` copies from the donor's GPU whenever the receiver asks for a chunk. Streams share a few in-order
hardware queues, so such a copy can land behind an all-reduce, which waits for the receiver, which waits for the copy.
So the members of a quorum that heals meet on the host before their first collective. A receiver arrives only when it
has its state. All members wait, because a prefetch may be reading from any of them.

They meet at the collective and not at the quorum, so the transfer still overlaps the donors' passes.

The wait ends as the collective would: on an abort, a lost replica, a failed heal, or the timeout, which counts only
time without progress. Outside such a quorum, a copy for a prefetch may wait behind a collective. That is harmless,
because the collective does not need the joining replica.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
import weakref
from concurrent import futures
from datetime import timedelta
from typing import Any

import torch
import torchft.process_group

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas import survivors
from slurm_ft.train.replicas.healing.transport import PeerTransport
from slurm_ft.train.replicas.watchdog import StallingManager, Watchdog

KEY = "arrivals"
ERROR_POLL_INTERVAL = 0.05
STORE_POLLS_PER_SECOND = 500
"""The limit for all members together."""


def is_healing(quorum: Any) -> bool:
    """Returns whether a member is behind, or may get its initial state from another. All members agree on that."""
    return bool(quorum.max_world_size < quorum.replica_world_size or not quorum.max_step)


class HealBarrier:
    """Joins the ranks with the same number in all replicas. It fails whenever the collective itself would."""

    def __init__(self, manager: StallingManager, watchdog: Watchdog | None) -> None:
        self._owner: StallingManager = weakref.proxy(manager)  # a dropped Manager must stop its heartbeats
        self._view = ManagerView(self._owner)
        self._watched = survivors.watched(manager)
        self._watchdog = watchdog
        self._handled_quorum: Any = None

    def before_collective(self) -> None:
        """Waits for the other members, once in a quorum that heals. Reports a failure to the Manager."""
        quorum = self._owner.last_quorum
        if quorum is self._handled_quorum or self._owner.errored() is not None:
            return
        self._handled_quorum = quorum
        if not self._is_needed(quorum):
            return
        meeting = self._start_meeting(quorum)
        try:
            with self._watchdog.launching() if self._watchdog else contextlib.nullcontext():
                error = self._wait(meeting)
        finally:
            meeting.cancel()
        if error is not None and self._owner.errored() is None:
            self._owner.report_error(error)

    def _is_needed(self, quorum: Any) -> bool:
        """Returns whether a collective of this quorum could block a copy from the GPU that a member waits for."""
        blocks_the_gpu = torch.accelerator.is_available() and not survivors.is_gloo(self._view.process_group)
        if not blocks_the_gpu:
            return False
        transport = self._view.transport
        copies_on_demand = isinstance(transport, PeerTransport) and not transport.pickles_state
        if not copies_on_demand:
            return False
        return bool(quorum.replica_world_size > 1 and is_healing(quorum))

    def _start_meeting(self, quorum: Any) -> futures.Future[Exception | None]:
        """Reports this rank's arrival, and returns a future that completes when all members have arrived.

        It uses a thread that can be left behind, because a request to a lost node's store cannot be interrupted.
        """
        meeting: futures.Future[Exception | None] = futures.Future()
        arguments = {
            "address": f"{quorum.store_address}/slurm-ft/heal/{quorum.quorum_id}/{self._view.rank}",
            "members": quorum.replica_world_size,
            "timeout": timedelta(seconds=self._view.timeouts["timeout"]),
            "meeting": meeting,
        }
        threading.Thread(target=_meet, kwargs=arguments, name="slurm-ft heal barrier", daemon=True).start()
        return meeting

    def _wait(self, meeting: futures.Future[Exception | None]) -> Exception | None:
        """Waits for the meeting. Returns the error that has ended the wait, if any."""
        timeouts = self._view.timeouts
        # A watchdog has its own limit, which adapts to the training.
        limit = math.inf if self._watchdog else timeouts.get("process_group", timeouts["timeout"])
        moved_at = time.monotonic()
        while not futures.wait([meeting], ERROR_POLL_INTERVAL).done:
            if error := self._failure():
                return error
            if time.monotonic() - moved_at > limit:
                if not self._owner.transfer_is_moving():
                    return TimeoutError(f"timed out: a heal made no progress for {limit:g} s")
                moved_at = time.monotonic()
        return meeting.result()

    def _failure(self) -> Exception | None:
        """Returns the error that would end the collective too, if any.

        A member whose heal fails aborts its group, and nccl.py then aborts this one.
        """
        if self._watched is not None and self._watched.aborted:
            return ConnectionAbortedError("a member of this quorum was lost")
        error: Exception | None = self._owner.errored() or self._view.process_group.errored()
        return error


def _meet(address: str, members: int, timeout: timedelta, meeting: futures.Future[Exception | None]) -> None:
    """Completes `meeting` when all members have arrived, or with the store's error. Stops if it is canceled."""
    failure = None
    try:
        store = torchft.process_group.create_store_client(address, timeout=timeout)
        arrivals = store.add(KEY, 1)
        expected = math.ceil(arrivals / members) * members  # consecutive quorums can have the same ID
        while arrivals < expected and not meeting.cancelled():
            time.sleep(members / STORE_POLLS_PER_SECOND)
            arrivals = store.add(KEY, 0)
    except Exception as error:
        failure = ConnectionAbortedError(f"the member that serves this quorum's store was lost: {error}")
    with contextlib.suppress(futures.InvalidStateError):
        meeting.set_result(failure)
