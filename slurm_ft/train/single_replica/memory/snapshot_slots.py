"""A rank's two snapshot buffers in its keeper, and the thread that fills them.

One slot holds the last snapshot that is safe in all ranks, and is never written. The thread fills the other one during
the forward and backward passes, which do not write the copied tensors. An update must call `wait_copied` first. Each
slot has its own copy on the neighbor node, so the safe snapshot stays there too.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import COPIES, DIVERGED, FORMAT
from slurm_ft.keeper.protocol import TRAINING, EntryNotFound, KeeperRefused, Room, close_all
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.candidate import SNAPSHOT
from slurm_ft.train.single_replica.memory.contents import Listed
from slurm_ft.train.single_replica.memory.mapping import KeptMemory
from slurm_ft.train.single_replica.memory.schedule import SLOTS, Fingerprints
from slurm_ft.train.single_replica.memory.snapshots import Snapshot, SnapshotBuffer
from slurm_ft.train.single_replica.memory.store import RECORD_HEADROOM, StateStore
from slurm_ft.train.state.codec import UnsupportedValue, encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.readback import Readback
from slurm_ft.train.state.tensor_layout import MemoryLayout
from slurm_ft.util.debug_log import debug

NEW_KEEPER_TIMEOUT = 60.0
"""Seconds to wait for the replacement of a crashed keeper, which may need a job step from a busy slurmctld."""
COPY_POLL_INTERVAL = 0.1
"""Seconds for which one request waits for a copy. The thread can be told to leave between two."""
LEAVE_TIMEOUT = 5.0
"""Seconds that the end of a training waits for a keeper that does not answer."""
TORN = (
    "a snapshot was dropped, because weights have changed while it was copied. From now on, each step waits for that "
    "copy; to avoid this, call kept.begin() before you change weights outside of kept.step()"
)

logger = logging.getLogger(__name__)
T = TypeVar("T")


class SnapshotSlots:
    """A rank's two snapshot buffers, and the thread that fills them.

    Only the training thread calls the methods. It reads the results while the other thread is not running.

    `training` names the training to the keepers, and `gpu` is this rank's, if it uses one.
    """

    def __init__(
        self, client: KeeperClient, name: str, training: str, digest: str, gpu: torch.device | None, reasons: list[str]
    ) -> None:
        self._client = client
        self._training = training
        self._reasons = reasons
        meta = {"format": FORMAT, "digest": digest, TRAINING: training}
        self._entries = [StateStore(client, f"{name}.{slot}", SNAPSHOT, meta, reasons) for slot in range(SLOTS)]
        self._buffers: list[SnapshotBuffer | None] = [None] * SLOTS
        self._gpu = gpu
        self._stream: Any = None  # one for all snapshots: torch hands its streams out in turn, also to NCCL
        self._thread: threading.Thread | None = None
        self._started_at = 0.0
        self._copied = threading.Event()
        self._written = threading.Event()
        self._must_leave = threading.Event()
        self._copied.set()
        self._written.set()
        self.safe: int | None = None
        """The slot that must not be written."""
        self.copies = 0
        """On how many nodes each snapshot is to be, or 0 while that is undecided."""
        self.error = ""
        self.copy_error = ""
        self.duration = 0.0
        """The seconds of the last snapshot, from when the GPU had finished the update until its copy had arrived."""
        self.ended_at = 0.0
        self.is_torn = False
        """Whether the last snapshot was dropped, because the script has written weights while they were copied."""
        self._must_copy_at_once = False
        self.fingerprints: Fingerprints = {}

    @property
    def names(self) -> list[str]:
        return [entry.name for entry in self._entries]

    @property
    def free(self) -> int:
        """The slot of the next snapshot."""
        return 0 if self.safe is None else 1 - self.safe

    @property
    def is_empty(self) -> bool:
        return self.safe is None and not any(self._buffers)

    def room(self) -> Room:
        return self._ask(lambda: self._client.room(self._training))

    # After a restart

    def claim(self) -> list[Snapshot]:
        """Takes over the previous process's snapshots, invalidates any that is damaged, and returns the usable rest.

        Raises like `StateStore.claim`.
        """
        found = []
        for slot, entry in enumerate(self._entries):
            if not (descriptors := self._ask(entry.claim)):
                continue
            try:
                buffer = self._buffers[slot] = SnapshotBuffer(KeptMemory.adopt(descriptors[0], COPIES))
            except InvalidState as error:
                close_all(descriptors)
                self._reasons.append(f"snapshot: {error}")
                continue
            if snapshot := _verify_or_invalidate(buffer):
                found.append(snapshot)
        if not (found or self._reasons):
            self._reasons.append("there is no valid snapshot")
        return found

    def read_safe(self) -> Snapshot | None:
        """Returns the safe snapshot, unless this node lacks it or it is unusable. A damaged snapshot is invalidated."""
        buffer = None if self.safe is None else self._buffers[self.safe]
        return None if buffer is None else _verify_or_invalidate(buffer)

    def continue_from(self, slot: int | None, is_here: bool = True) -> None:
        """Makes `slot` the safe slot, and invalidates all other snapshots, whose steps may be repeated.

        Unless `is_here`, the snapshot was read elsewhere, and this node's buffer of `slot` is invalidated too.
        """
        self.safe = slot
        for other, buffer in enumerate(self._buffers):
            if buffer is not None and not (is_here and other == slot):
                buffer.invalidate()

    # Starting the thread

    def allocate(self, layout: MemoryLayout, record: dict[str, Any]) -> None:
        """Starts to allocate all memory that such snapshots need, on both nodes.

        If the neighbor lacks the snapshot that this process has resumed from, it gets that first.
        """

        def run() -> None:
            record_bytes = len(encode(record))
            for slot in range(SLOTS):
                if slot != self.safe or self._buffers[slot] is None:
                    self._replace_unless_fits(slot, layout, record_bytes)
                if self._gpu is not None:  # a copy to pageable memory is staged, and waits for each tensor
                    torch.cuda.set_device(self._gpu)
                    self._buffer(slot).memory.pin()
            self._written.set()
            for slot in range(SLOTS):
                self._copy_to_neighbor(slot, reserve=True)

        self._start(run)

    def take(self, listed: Listed, record: dict[str, Any], spent: float) -> None:
        """Starts a snapshot, on which the training thread has already `spent` some seconds."""
        self.leave()  # before the events change
        sample = listed.start_sample()
        updated = None
        if self._gpu is not None:
            self._stream = self._stream or torch.cuda.Stream(self._gpu)
            updated = torch.cuda.Event()
            updated.record(torch.cuda.current_stream(self._gpu))
        self._copied.clear()
        self._start(functools.partial(self._take, self.free, [listed], sample, record, updated, spent))
        if self._must_copy_at_once:
            self.wait_copied()

    def release(self, keep_safe: bool) -> None:
        """Starts to give the memory back, on both nodes."""

        def run() -> None:
            self._written.set()
            for slot in range(SLOTS):
                if not (keep_safe and slot == self.safe):
                    self._drop(slot)

        self._start(run)
        self.safe = self.safe if keep_safe else None

    def _start(self, work: Callable[[], None]) -> None:
        self.leave()
        self._must_leave.clear()
        self._written.clear()
        self._started_at = time.monotonic()
        self._thread = threading.Thread(target=self._run, args=(work,), name="slurm-ft snapshot", daemon=True)
        self._thread.start()

    # Waiting for the thread

    @property
    def running(self) -> float | None:
        """For how many seconds the thread has been running, or None."""
        is_running = self._thread is not None and self._thread.is_alive()
        return time.monotonic() - self._started_at if is_running else None

    def wait_copied(self) -> None:
        """Waits until the tensors may be written again."""
        self._copied.wait()

    def wait_written(self) -> None:
        """Waits until this node's keeper has the snapshot."""
        self._written.wait()

    def finish(self, timeout: float | None = None) -> None:
        """Waits until the thread has ended, which includes its copy to the neighbor."""
        if self._thread is not None:
            self._thread.join(timeout)

    def leave(self, timeout: float | None = None) -> None:
        """Ends the thread without waiting for the neighbor. The keeper goes on with that copy."""
        self._must_leave.set()
        self.wait_written()
        self.finish(timeout)

    def close(self) -> None:
        self.leave(LEAVE_TIMEOUT)
        for buffer in filter(None, self._buffers):
            buffer.memory.close()
        self._buffers = [None] * SLOTS

    # In the thread

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except (OSError, KeeperRefused, InvalidState, UnsupportedValue) as error:
            self.error = str(error)
        except Exception as error:
            self.error = f"a snapshot failed: {error!r}"
        finally:
            self._copied.set()
            self._written.set()

    def _take(
        self,
        slot: int,
        listed: list[Listed],
        sample: Readback[bytes],
        record: dict[str, Any],
        updated: Any,
        spent: float,
    ) -> None:
        """Copies the tensors into `slot`. Unless they have changed meanwhile, commits it and has it sent on.

        It empties `listed`, so that no tensor stays alive while the copy crosses the network.
        """
        with self._side_stream(updated):
            started = time.monotonic()
            data = self._fill(slot, listed[0], record)
        self.is_torn = self._buffer(slot).sample(listed[0].sampled) != sample.result()
        listed.clear()  # only now, or the next forward pass could get the memory of a buffer's clone during its copy
        self._must_copy_at_once |= self.is_torn
        self._copied.set()
        if self.is_torn:
            warn("snapshot_torn", TORN)
            return
        buffer = self._buffer(slot)
        buffer.commit(data)
        self._ask(lambda: self._entries[slot].put([buffer.memory.descriptor]))  # also notices a crashed keeper
        self._written.set()
        written_at = time.monotonic()
        self._copy_to_neighbor(slot)
        self.ended_at = time.monotonic()
        # A failed copy has only waited for a timeout.
        self.duration = spent + (written_at if self.copy_error else self.ended_at) - started

    def _fill(self, slot: int, listed: Listed, record: dict[str, Any]) -> bytes:
        fields = listed.fields()
        self.fingerprints = fields.get("fingerprints", {})
        data = encode(record | fields | {"slot": slot})
        self._replace_unless_fits(slot, listed.layout, len(data))
        self._buffer(slot).fill(listed.cut())
        return data

    @contextlib.contextmanager
    def _side_stream(self, updated: Any) -> Iterator[None]:
        """On a GPU, waits for the update, runs the context in the snapshots' stream, and then waits for that."""
        if updated is None:
            yield
            return
        torch.cuda.set_device(self._gpu)  # a new thread starts on GPU 0, and would create a context there
        updated.synchronize()  # the host must wait too, because it reads pinned tensors that the GPU writes
        with torch.cuda.stream(self._stream):
            try:
                yield
            finally:
                self._stream.synchronize()

    def _buffer(self, slot: int) -> SnapshotBuffer:
        buffer = self._buffers[slot]
        assert buffer is not None
        return buffer

    def _replace_unless_fits(self, slot: int, layout: MemoryLayout, record_bytes: int) -> None:
        """Gives `slot` a buffer for this layout and record.

        A buffer that no longer fits is freed first, with its snapshot, so that the memory never doubles.
        """
        was_pinned = False
        if self._buffers[slot] is not None:
            if self._buffer(slot).fits(layout, record_bytes):
                return
            was_pinned = self._gpu is not None
            self._drop(slot)
        buffer = self._ask(lambda: SnapshotBuffer.create(self._client, layout, record_capacity(record_bytes)))
        self._buffers[slot] = buffer
        self._ask(lambda: self._entries[slot].put([buffer.memory.descriptor]))
        if was_pinned:
            torch.cuda.set_device(self._gpu)
            buffer.memory.pin()

    def _drop(self, slot: int) -> None:
        buffer = self._buffers[slot]
        self._buffers[slot] = None
        if buffer is not None:
            if self._gpu is not None:  # unpinning would create a context on this thread's GPU
                torch.cuda.set_device(self._gpu)
            buffer.memory.close()
            with contextlib.suppress(EntryNotFound):
                self._ask(self._entries[slot].drop)

    def _copy_to_neighbor(self, slot: int, reserve: bool = False) -> None:
        self.copies = self.copies or self.room().copies
        request = functools.partial(self._client.copy, self._entries[slot].name, COPY_POLL_INTERVAL, reserve)
        error = "" if self.copies == 1 else self._ask(request)
        while error is None and not self._must_leave.is_set():
            error = self._ask(request)
        self.copy_error = "the copy has not arrived yet" if error is None else error

    def _ask(self, request: Callable[[], T]) -> T:
        """Makes a request to the keeper. If that has crashed, repeats the request with the next keeper.

        This rank still has the memory, and first gives it to the new keeper.
        """
        try:
            return request()
        except ConnectionError:
            deadline = time.monotonic() + NEW_KEEPER_TIMEOUT
        while True:
            try:
                self._client.reconnect(max(0.0, deadline - time.monotonic()))
                for entry, buffer in zip(self._entries, self._buffers, strict=True):
                    if buffer is not None:
                        entry.put([buffer.memory.descriptor])
                return request()
            except ConnectionError:  # a new connection can still reach the keeper that is dying
                if time.monotonic() > deadline:
                    raise


def record_capacity(record_bytes: int) -> int:
    """Returns the bytes to reserve for a record, with room to grow."""
    return 2 * record_bytes + RECORD_HEADROOM


def _verify_or_invalidate(buffer: SnapshotBuffer) -> Snapshot | None:
    """Returns the buffer's snapshot, or None if it is damaged or contains NaN.

    Invalidates a damaged snapshot, so that the keeper no longer offers it in place of its copy.
    """
    try:
        snapshot = Snapshot(buffer.memory)
        if snapshot.record.get(DIVERGED):
            warn("snapshot_nan", f"dropped the snapshot of step {snapshot.record.get('step')}: it contains NaN")
            return None
        snapshot.check()
    except InvalidState as error:
        debug(f"dropped a snapshot slot of this node: {error}")
        logger.info("%s", error)
        buffer.invalidate()
        return None
    return snapshot
