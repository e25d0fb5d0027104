"""Offers a training rank's state to joining peers. An offer is a named state that is served outside the quorum.

The state is served in place. Tensors that change in every training step are copied, so that a joining peer can take its
time to fetch them. They are the local state of DiLoCo or LocalSGD (interval.py), or the weights that `optimizer.steps`
shows to its script (optimizer/preview.py). A copy has four stages:

1. A joining peer requests it for a future training step, and keeps repeating that request.
2. A background thread allocates host memory while the training goes on.
3. At the end of that step, the training stops to fill the memory. The copy is then an offer.
4. Once no peer requests or reads it any more, it is withdrawn, and the background thread frees the memory.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import torch

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas.healing.catch_up.interval import CatchUpManager
from slurm_ft.train.replicas.healing.transport.peer import PeerTransport
from slurm_ft.train.state.pinning import host_buffer
from slurm_ft.train.state.tensor_bytes import is_plain
from slurm_ft.util.capacity import available_memory

logger = logging.getLogger(__name__)

STATE = "state"
"""The name of the offer that joining peers prefetch."""

COPY_MEMORY = 0.7
"""The share of a node's available memory that the copies of its ranks may take."""
MIN_BUFFER_BYTES = 4096
"""Smaller tensors are copied into ordinary memory."""

Buffers = dict[tuple[str, torch.Size, torch.dtype], torch.Tensor]
"""The host memory for one copy, by the name, shape and dtype of each tensor."""


def _is_wanted(transport: PeerTransport[Any], name: str, asked_at: float) -> bool:
    """Returns whether a peer has recently asked for the offer `name`, or read it."""
    used_at = max(asked_at, transport.offer_read_at(name))
    return time.monotonic() - used_at < transport.stall


def _try_offer(transport: PeerTransport[Any], name: str, step: int, get_state: Callable[[], Any]) -> bool:
    """Serves the result of `get_state` as the offer `name`. Returns whether that succeeded."""
    try:
        transport.offer(name, step, get_state())
    except Exception as error:  # such as running out of memory; helping a peer must not end a healthy rank
        logger.warning("cannot offer the %s to a joining peer: %s", name, error)
        return False
    return True


class StateOffer:
    """Serves the state in place, from an optimizer step to the next vote, as long as a joining peer asks for it.

    The transport's threads call `request` and `cancel_request`. The training thread calls the other methods.

    Attributes:
        step: The sync step of the state that is being served, or None. Only the training thread changes it.
    """

    def __init__(self, manager: CatchUpManager, transport: PeerTransport[Any]) -> None:
        self._owner = manager
        self._transport = transport
        self.step: int | None = None
        self._lock = threading.Lock()  # guards `_asked_at`
        self._asked_at: dict[int | None, float] = {}  # when each joining replica last asked

    def request(self, joiner: int | None) -> None:
        """Records that the replica `joiner` wants the state."""
        with self._lock:
            self._asked_at[joiner] = time.monotonic()

    def cancel_request(self, joiner: int | None) -> None:
        """Records that the replica `joiner` needs no further offer."""
        with self._lock:
            self._asked_at.pop(joiner, None)

    def make_if_wanted(self) -> None:
        """Starts to serve the state if a peer wants it. If the requests are old or the offer fails, forgets them."""
        with self._lock:
            if not self._asked_at:
                return
            asked_at = max(self._asked_at.values())
        if self.step is not None or self._owner.sync_step_state.catching_up:
            return
        step = self._owner.current_step()
        get_state = ManagerView(self._owner).full_state_dict
        if _is_wanted(self._transport, STATE, asked_at) and _try_offer(self._transport, STATE, step, get_state):
            self.step = step
            return
        with self._lock:
            self._asked_at.clear()

    def withdraw(self) -> None:
        """Stops serving the state, so that its tensors may change."""
        if self.step is not None:
            self.step = None
            self._transport.withdraw(STATE)


def copy_name(training_step: int) -> str:
    """Returns the name under which the copy of a training step is offered."""
    return f"copy {training_step}"


class LocalCopies:
    """The copies that peers have requested from this rank. Each is identified by its training step.

    The transport's threads call `request` and `results`. The training thread calls `after_step`, and may
    repeat that for one step.
    """

    def __init__(self, manager: CatchUpManager, transport: PeerTransport[Any]) -> None:
        self._owner = manager
        self._transport = transport
        self._allocator = ThreadPoolExecutor(1, "slurm-ft copy memory")
        self._buffers: dict[int, Future[Buffers]] = {}  # only the training thread uses this

        self._lock = threading.Lock()  # guards the fields below; never held during slow work
        self._asked_at: dict[int, float] = {}
        self._succeeded: dict[int, bool] = {}
        self._available_bytes = 0

    def request(self, training_step: int) -> None:
        """Records that a peer wants the copy of `training_step`."""
        now = time.monotonic()
        with self._lock:
            if training_step in self._asked_at:
                self._asked_at[training_step] = now
                return
        available = available_memory()  # measure before any rank of this node has allocated its share
        with self._lock:
            self._available_bytes = available
            self._asked_at[training_step] = now

    def results(self) -> dict[str, bool]:
        """Returns for each copy whose training step has ended whether it was taken. The keys are strings, for JSON."""
        with self._lock:
            return {str(training_step): succeeded for training_step, succeeded in self._succeeded.items()}

    def after_step(self, ended_step: int) -> None:
        """Drops unwanted copies, prepares the memory of future ones, and takes that of `ended_step` if requested."""
        with self._lock:
            if not self._asked_at:
                return
            requests = list(self._asked_at.items())
        for training_step, asked_at in requests:
            if not _is_wanted(self._transport, copy_name(training_step), asked_at):
                self._drop(training_step)
            elif training_step >= ended_step and training_step not in self._buffers:
                self._buffers[training_step] = self._allocator.submit(self._allocate, self._owner.tensors_to_copy())
        if ended_step in self._buffers and ended_step not in self._succeeded:
            self._offer(ended_step)

    def _allocate(self, tensors: dict[str, torch.Tensor]) -> Buffers:
        """Returns the memory for a copy. That takes far longer than the copy, so it runs beside the training."""
        self._require_room(sum(tensor.nbytes for tensor in tensors.values()))
        buffers: Buffers = {}
        for name, tensor in tensors.items():
            if is_plain(tensor) and tensor.nbytes >= MIN_BUFFER_BYTES:
                buffers[name, tensor.shape, tensor.dtype] = host_buffer(tensor)
        return buffers

    def _require_room(self, bytes_per_copy: int) -> None:
        """Raises MemoryError unless all ranks of this node can hold all requested copies."""
        with self._lock:
            copies_per_rank = len(self._asked_at)  # other joiners may have asked too
            available = self._available_bytes
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
        needed = ranks * copies_per_rank * bytes_per_copy
        if needed > COPY_MEMORY * available:
            raise MemoryError(f"it needs {needed / 1e9:.1f} GB of host memory")

    def _offer(self, training_step: int) -> None:
        take_copy = partial(self._take_copy, training_step)
        succeeded = _try_offer(self._transport, copy_name(training_step), 0, take_copy)
        with self._lock:
            self._succeeded[training_step] = succeeded

    def _take_copy(self, training_step: int) -> dict[str, torch.Tensor]:
        """Copies the local state to host memory. The training stops meanwhile."""
        buffers = self._buffers[training_step].result()
        copied = {}
        for name, tensor in self._owner.tensors_to_copy().items():
            buffer = buffers.get((name, tensor.shape, tensor.dtype))
            if buffer is None:  # it is small, or the optimizer has added or replaced it since `_allocate`
                copied[name] = tensor.to("cpu", copy=True)
            else:
                copied[name] = buffer.copy_(tensor)
        return copied

    def _drop(self, training_step: int) -> None:
        self._transport.withdraw(copy_name(training_step))
        with self._lock:
            self._succeeded.pop(training_step, None)
            del self._asked_at[training_step]
        self._free_in_background(training_step)

    def _free_in_background(self, training_step: int) -> None:
        """Lets the allocator's thread drop the last reference to a copy's memory, since unpinning and freeing are slow.

        The list must hold the only reference. A local variable here could outlive the task.
        """
        last_reference = [self._buffers.pop(training_step, None)]
        self._allocator.submit(last_reference.clear)
