"""Snapshots: periodic copies of a training state in the keeper's memory.

One segment has two banks. A thread fills the uncommitted bank during the forward and backward passes, which do not
write the copied tensors. An optimizer step must call `wait_copied` first. A partly written bank is never read: its
record is invalidated before the copy and rewritten after it, and the commit word is set last.

The checksum is xxh3 if xxhash is installed, and otherwise CRC-32 (about 9 and 1 GB/s on one core). It is stored with
the name of its algorithm.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import importlib.util
import json
import logging
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from slurm_ft.keeper.memory_format import COPIES, DIVERGED, RING_SIZE
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.memory.mapping import Allocator, KeptMemory
from slurm_ft.train.state.codec import UnsupportedValue, encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.tensor_layout import MemoryLayout
from slurm_ft.train.state.training_state import TrainingState

CHECKSUM_BYTES = 64
"""The room that a checksum and the mark of a diverged state need in a record."""
KINDS = ("xxh3", "crc32")
DEFAULT_KIND = "xxh3" if importlib.util.find_spec("xxhash") else "crc32"
SAMPLED_TENSORS = 16
SAMPLED_VALUES = 256


class RunningChecksum:
    """Raises KeyError or ImportError if the algorithm `kind` is unavailable."""

    def __init__(self, kind: str = DEFAULT_KIND) -> None:
        self._kind = kind
        self._crc = 0
        if kind not in KINDS:
            raise KeyError(kind)
        self._xxh3 = importlib.import_module("xxhash").xxh3_64() if kind == "xxh3" else None

    def update(self, data: memoryview) -> None:
        if self._xxh3 is None:
            self._crc = zlib.crc32(data, self._crc)
        else:
            self._xxh3.update(data)

    def result(self) -> str:
        return f"{self._kind}:{f'{self._crc:08x}' if self._xxh3 is None else self._xxh3.hexdigest()}"


def checksum(data: memoryview, kind: str = DEFAULT_KIND) -> str:
    running = RunningChecksum(kind)
    running.update(data)
    return running.result()


def verify_checksum(data: memoryview, expected: str) -> bool:
    """Returns whether the checksum matches. False if its algorithm is unavailable."""
    kind = expected.partition(":")[0]
    try:
        return checksum(data, kind) == expected
    except (KeyError, ImportError):
        return False


logger = logging.getLogger(__name__)


class Snapshots:
    """Writes snapshots to the two banks of a segment in turn."""

    def __init__(self, memory: KeptMemory) -> None:
        self.memory = memory
        self.seconds = 0.0
        """How long the last snapshot took in the background, from when the GPU had finished the update."""
        self._thread: threading.Thread | None = None
        self._copied = threading.Event()
        self._copied.set()
        self._failed: Exception | None = None
        self._started_at = 0.0
        self._views: dict[int, list[torch.Tensor]] = {}  # by bank

    @classmethod
    def create(cls, allocator: Allocator, layout: MemoryLayout, capacity: int) -> Snapshots:
        return cls(KeptMemory.create(allocator, COPIES, layout, capacity, RING_SIZE, RING_SIZE))

    def take(
        self,
        tensors: Mapping[str, torch.Tensor],
        record: dict[str, Any] | bytes,
        wait: bool = False,
        then: Callable[[], None] = lambda: None,
    ) -> None:
        """Starts a snapshot. With `wait`, returns once it is committed. Its thread calls `then` after that.

        The tensors must not change until `wait_copied` returns. This first waits for the previous snapshot, and raises
        its error.
        """
        self.finish()
        data = record if isinstance(record, bytes) else encode(record)  # now, because training changes the originals
        self._copied.clear()
        self.in_background(functools.partial(self._write, dict(tensors), data, _record_event(tensors)), then)
        if wait:
            self.finish()

    def in_background(self, *calls: Callable[[], None]) -> None:
        """Makes the calls in the thread that `finish` waits for. No other may be running."""
        self._thread = threading.Thread(target=self._run, args=calls, name="slurm-ft snapshot", daemon=True)
        self._thread.start()

    @property
    def is_copied(self) -> bool:
        return self._copied.is_set()

    @property
    def is_finished(self) -> bool:
        return self._thread is None or not self._thread.is_alive()

    def wait_copied(self) -> None:
        """Waits until the running snapshot has copied the tensors, so that they may be written again."""
        self._copied.wait()

    def finish(self) -> None:
        """Waits until the running snapshot is committed, and raises its error if it failed."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        failed = self._failed
        self._failed = None
        if failed is not None:
            raise failed

    def _run(self, *calls: Callable[[], None]) -> None:
        self._started_at = time.monotonic()
        try:
            for call in calls:
                call()
        except (OSError, InvalidState, UnsupportedValue) as error:
            self._failed = error
        except Exception as error:
            self._failed = InvalidState(f"a snapshot failed: {error!r}")
        finally:
            self.seconds = time.monotonic() - self._started_at
            self._copied.set()

    def _write(self, tensors: dict[str, torch.Tensor], record: bytes, ready: Any) -> None:
        number = self.memory.word + 1
        bank = number % RING_SIZE
        entries = self.memory.layout.entries
        if bank not in self._views:
            self._views[bank] = [self.memory.view(entry, bank) for entry in entries]
        self.memory.invalidate_record(number)
        with _side_stream(ready):
            self._started_at = time.monotonic()
            for entry, view in zip(entries, self._views[bank], strict=True):
                copy(view, tensors[entry.name], non_blocking=ready is not None)
        self._copied.set()
        fields = json.loads(record) | {"checksum": checksum(self.memory.bank(bank))}
        if _has_diverged(self.memory.layout, self._views[bank]):
            fields[DIVERGED] = True
        data = json.dumps(fields, separators=(",", ":"))
        if not self.memory.fits(len(data)):
            raise InvalidState(f"a record of {len(data)} bytes does not fit in the snapshot")
        self.memory.write_record(number, data.encode())
        self.memory.word = number


def _has_diverged(layout: MemoryLayout, views: list[torch.Tensor]) -> bool:
    """Looks for NaN in a sample, because it spreads to all trained tensors. One alone may just be uninitialized."""
    trained = [
        view
        for entry, view in zip(layout.entries, views, strict=True)
        if entry.name.startswith(("model.", "optimizer.")) and view.is_floating_point() and view.dim() and view.numel()
    ]
    sampled = trained[:: max(1, len(trained) // SAMPLED_TENSORS)]
    starts = (view.as_strided((min(SAMPLED_VALUES, view.numel()),), (1,)) for view in sampled)
    return sum(bool(start.isnan().any()) for start in starts) > 1


def copy(target: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> None:
    """Copies a tensor. A copy within host memory releases the GIL."""
    on_host = source.device.type == target.device.type == "cpu"
    is_alike = (source.shape, source.stride(), source.dtype) == (target.shape, target.stride(), target.dtype)
    if on_host and is_alike and source.is_contiguous():
        ctypes.memmove(target.data_ptr(), source.data_ptr(), source.numel() * source.element_size())
    else:
        with torch.no_grad():
            target.copy_(source.detach(), non_blocking=non_blocking)


def _record_event(tensors: Mapping[str, torch.Tensor]) -> Any:
    """Returns the GPU and an event after the last write to the tensors, or None on a CPU."""
    device = next((tensor.device for tensor in tensors.values() if tensor.device.type == "cuda"), None)
    if device is None and any(tensor.is_pinned() for tensor in tensors.values()):
        device = torch.device("cuda", torch.cuda.current_device())
    if device is None:
        return None
    event = torch.cuda.Event()
    event.record(torch.cuda.current_stream(device))
    return device, event


@contextlib.contextmanager
def _side_stream(ready: Any) -> Iterator[None]:
    """On a GPU, waits for `ready`, runs the context in a side stream, and synchronizes that stream on exit."""
    if ready is None:
        yield
        return
    device, event = ready
    torch.cuda.set_device(device)  # a new thread starts on GPU 0, and would create a context there
    event.synchronize()  # the host must wait too, because it reads pinned tensors that the GPU writes
    stream = torch.cuda.Stream(device)
    with torch.cuda.stream(stream):
        try:
            yield
        finally:
            stream.synchronize()


class Snapshot:
    """A committed snapshot: its record, and its tensors as views of the segment."""

    def __init__(self, memory: KeptMemory, number: int) -> None:
        """Raises InvalidState if the record is missing or corrupt. `check` verifies the tensors."""
        self.memory = memory
        self.number = number
        self.record: dict[str, Any] = memory.read_record(number)

    def check(self) -> None:
        """Raises InvalidState if the tensors do not match their checksum."""
        if not verify_checksum(self.memory.bank(self.number % RING_SIZE), str(self.record.get("checksum"))):
            raise InvalidState(f"the tensors of snapshot {self.number} are corrupt")

    def tensors(self) -> dict[str, torch.Tensor]:
        return {entry.name: self.memory.view(entry, self.number % RING_SIZE) for entry in self.memory.layout.entries}

    def load_into(self, sources: TrainingState) -> None:
        """Copies the tensors into the training's."""
        own = sources.tensors()
        saved = self.tensors()
        for entry in self.memory.layout.entries:
            if entry.name in own:
                copy(local(own[entry.name]).detach(), saved[entry.name])
            else:
                sources.add_optimizer_tensor(entry, saved[entry.name].clone(), to_device=True)


def readable(memory: KeptMemory, newest_only: bool = False) -> list[Snapshot]:
    """Returns the valid snapshots in a segment, newest first.

    Verifying a snapshot reads all its tensors. With `newest_only`, the older one is read only if the newer one is
    corrupt.
    """
    valid = []
    for number in (memory.word, memory.word - 1):
        try:
            snapshot = Snapshot(memory, number)
            if snapshot.record.get(DIVERGED):
                warn("snapshot_nan", f"dropped the snapshot of step {snapshot.record.get('step')}: it contains NaN")
                continue
            snapshot.check()
        except InvalidState as error:
            logger.info("%s", error)
        else:
            valid.append(snapshot)
            if newest_only:
                break
    return valid
