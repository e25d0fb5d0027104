"""Reports a training rank's status, and offers its state while a peer is joining."""

from __future__ import annotations

import dataclasses
import logging
import os
import time
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from math import inf
from typing import Any, Protocol

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas import survivors
from slurm_ft.train.replicas.healing.catch_up.directory import Directory, PeerStatus
from slurm_ft.train.replicas.healing.catch_up.interval import Interval
from slurm_ft.train.replicas.sync_state import SyncPhase, SyncState
from slurm_ft.train.state.codec import serialize
from slurm_ft.train.state.pinning import host_buffer
from slurm_ft.train.state.tensor_bytes import is_plain
from slurm_ft.util.capacity import available_memory
from slurm_ft.util.statistics import median_low

logger = logging.getLogger(__name__)

STATE = "state"
"""The name of the offer that joining peers prefetch."""
COPY_MEMORY = 0.7
"""The share of a node's available memory that the copies of its ranks may take."""
MIN_BUFFER_BYTES = 4096
"""Smaller tensors are copied into ordinary memory."""


def copy_name(training_steps: int | str) -> str:
    return f"copy {training_steps}"


class CatchUpManager(Protocol):
    """What a provider and a joiner use of their Manager."""

    sync_step_state: SyncState
    computes_before_quorum: bool
    interval: Interval | None

    @property
    def saving(self) -> bool: ...
    def current_step(self) -> int: ...
    def receive_in_place(self) -> None: ...
    def before_prefetch(self) -> None: ...


class Provider:
    """Answers status requests in the transport's threads. The training thread calls the public methods, at points where
    the state is consistent."""

    def __init__(self, manager: CatchUpManager, directory: Directory) -> None:
        self._owner: CatchUpManager = weakref.proxy(manager)  # a dropped Manager must stop its heartbeats
        self._directory = directory
        self._transport = directory.transport
        self.summary: Any = None
        self._being_healed = False
        self._training_steps = 0
        self._stepped_at = time.monotonic()
        self._step_times: deque[float] = deque(maxlen=9)
        self._wanted_at: dict[int | None, float] = {}  # when each joining replica last asked for an offer
        self._offered: int | None = None
        self._requested: dict[int, float] = {}  # when each copy was last asked for, by training step
        self._copies: dict[str, bool] = {}
        self._buffers: dict[int, Future[dict[Any, Any]]] = {}  # the memory for each copy, by training step
        self._allocator = ThreadPoolExecutor(1, "slurm-ft copy memory")
        self._memory = 0
        self._transport.answer_queries(self._status)
        directory.publish()

    @property
    def step_seconds(self) -> float:
        return median_low(list(self._step_times) or [0.0])

    @property
    def interval_seconds(self) -> float:
        interval = self._owner.interval
        return self.step_seconds * (interval.sync.interval if interval else 1)

    def _status(self, request: dict[str, Any]) -> dict[str, Any]:
        """Runs in a thread of the transport, without a lock: it may mix two steps, which only costs a joiner time."""
        now = time.monotonic()
        if "prefetch" in request:
            self._wanted_at[request.get("joiner")] = now if request["prefetch"] else -inf
        if (training_steps := request.get("copy")) is not None:
            if training_steps not in self._requested:  # measure before any rank of this node has allocated its share
                self._memory = available_memory()
            self._requested[training_steps] = now
        try:
            manager = self._owner
            has_begun = self._training_steps > 0 or manager.sync_step_state.phase is not SyncPhase.STARTED
            waiting_since = survivors.waiting_since()
            status = PeerStatus(
                replica=self._directory.replica,
                address=self._transport.metadata(),
                training=has_begun and not manager.sync_step_state.catching_up,
                voted=manager.sync_step_state.syncs > 0,
                step=manager.current_step(),
                training_steps=self._training_steps,
                step_seconds=self.step_seconds,
                interval_seconds=self.interval_seconds,
                steps_left=manager.interval.steps_left if manager.interval else 1,
                waiting_seconds=0.0 if waiting_since is None else time.monotonic() - waiting_since,
                offered=self._offered,
                copies=dict(self._copies),
                saving=manager.saving,
                healing=self._being_healed,
                receiving=self._transport.receiving,
                summary=serialize(self.summary) if request.get("summary") and self.summary is not None else "",
            )
        except ReferenceError:
            return {}
        return dataclasses.asdict(status)

    def count_step(self) -> None:
        """Records the end of a training step, and copies the local state if a peer has asked for one of this step."""
        now = time.monotonic()
        upcoming = self._training_steps + 1
        self._step_times.append(now - self._stepped_at)
        self._stepped_at = now
        for training_steps, asked_at in list(self._requested.items()):
            if not self._is_wanted(copy_name(training_steps), asked_at):
                self._transport.withdraw(copy_name(training_steps))
                self._copies.pop(str(training_steps), None)
                del self._requested[training_steps]
                # Unpinning and freeing are slow too, so that thread drops the last reference.
                self._allocator.submit(list.clear, [self._buffers.pop(training_steps, None)])
            elif training_steps >= upcoming and training_steps not in self._buffers:
                self._buffers[training_steps] = self._allocator.submit(self._allocate, self._tensors_to_copy())
        if upcoming in self._buffers:
            self._copies[str(upcoming)] = self._try_offer(copy_name(upcoming), 0, lambda: self._take_copy(upcoming))
        self._training_steps = upcoming

    def _is_wanted(self, offer: str, asked_at: float) -> bool:
        return time.monotonic() - max(asked_at, self._transport.offer_read_at(offer)) < self._transport.stall

    def _tensors_to_copy(self) -> dict[str, Any]:
        return self._owner.interval.tensors_to_copy() if self._owner.interval else {}

    def _allocate(self, tensors: dict[str, Any]) -> dict[Any, Any]:
        """Returns the memory for a copy. That takes far longer than the copy, so it runs beside the training."""
        copies = len(self._requested) * int(os.environ.get("LOCAL_WORLD_SIZE") or 1)  # other joiners may have asked too
        needed = copies * sum(tensor.nbytes for tensor in tensors.values())
        if needed > COPY_MEMORY * self._memory:
            raise MemoryError(f"it needs {needed / 1e9:.1f} GB of host memory")
        return {
            (name, tensor.shape, tensor.dtype): host_buffer(tensor)
            for name, tensor in tensors.items()
            if is_plain(tensor) and tensor.nbytes >= MIN_BUFFER_BYTES
        }

    def _take_copy(self, training_steps: int) -> dict[str, Any]:
        """Stops the training for the copy. The optimizer may have added or replaced tensors since `_allocate`."""
        buffers = self._buffers[training_steps].result()
        tensors = self._tensors_to_copy()
        for name, tensor in tensors.items():
            buffer = buffers.get((name, tensor.shape, tensor.dtype))
            tensors[name] = tensor.to("cpu", copy=True) if buffer is None else buffer.copy_(tensor)
        return tensors

    def _try_offer(self, name: str, step: int, state: Callable[[], Any]) -> bool:
        try:
            self._transport.offer(name, step, state())
        except Exception as error:  # such as running out of memory; helping a peer must not end a healthy rank
            logger.warning("cannot offer the %s to a joining peer: %s", name, error)
            return False
        return True

    def offer(self) -> None:
        """Serves the state in place until the next vote, if a peer wants it."""
        wanted_at = max(self._wanted_at.copy().values(), default=-inf)
        if wanted_at > -inf and self._offered is None and not self._owner.sync_step_state.catching_up:
            step = self._owner.current_step()
            state = ManagerView(self._owner).full_state_dict
            if self._is_wanted(STATE, wanted_at) and self._try_offer(STATE, step, state):
                self._offered = step
            else:
                self._wanted_at.clear()

    def on_quorum(self, heal: bool) -> None:
        self._being_healed = heal

    def on_vote(self) -> None:
        """Withdraws the offer, because the optimizer is about to change the tensors that it serves."""
        self._being_healed = False
        if self._offered is not None:
            self._offered = None
            self._transport.withdraw(STATE)
