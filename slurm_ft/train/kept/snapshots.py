"""Snapshots: copies of a training's state at the keeper, as often as they are due.

There are two slots in one held memory; the one that is not committed is filled, checked and then committed. The copy
runs in a thread, beside the forward and backward passes, which do not write what is copied. Whoever is about to write
(an optimizer step) calls `wait_copied` first. A torn slot is never seen: its record is struck out before the first byte
of it changes and is written again when all of it is there; the commit word is last.

The checksum is xxh3 where xxhash is installed, else zlib's crc32 (about 9 and 1 GB/s on one core). Which one it was
stands in front of the sum, so that a state is checked as it was written.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib.util
import logging
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import COPIES, SLOTS
from slurm_ft.keeper.protocol import close_all
from slurm_ft.train.kept.memory import (
    Damaged,
    KeptMemory,
    Maker,
    MemoryLayout,
    Unkeepable,
    decode,
    encode,
    plan,
)
from slurm_ft.train.kept.state import BUFFER, ROOM, SNAPSHOT, Candidate, KeptName, Sources, local, sharded


def _xxh3(data: memoryview) -> str:
    import xxhash

    return str(xxhash.xxh3_64_hexdigest(data))


KINDS: dict[str, Callable[[memoryview], str]] = {"xxh3": _xxh3, "crc32": lambda data: f"{zlib.crc32(data):08x}"}
BEST = "xxh3" if importlib.util.find_spec("xxhash") else "crc32"


def checksum(data: memoryview, kind: str = BEST) -> str:
    return f"{kind}:{KINDS[kind](data)}"


def is_right(data: memoryview, expected: str) -> bool:
    """False also for a kind of sum that cannot be made here."""
    kind = expected.partition(":")[0]
    try:
        return checksum(data, kind) == expected
    except (KeyError, ImportError):
        return False


SHARE = 0.02
FIXED = 32
"""Steps, where ranks of one replica must take theirs at the same steps and so cannot each choose."""
MOST = 4096


class SnapshotPace:
    """The steps at which snapshots are due: multiples of a power of two that follows what snapshots cost."""

    def __init__(self, every: int | None, ranks: int = 1) -> None:
        self._fixed = every if every is not None else (FIXED if ranks > 1 else None)
        self.alone = ranks == 1
        self._step_seconds = 0.0
        self._last: float | None = None
        self.interval = self._fixed or 1

    def stepped(self, now: float) -> None:
        """A step has ended. Its time is smoothed, so that one that waited for a peer does not count much."""
        if self._last is not None:
            passed = now - self._last
            self._step_seconds = passed if not self._step_seconds else 0.9 * self._step_seconds + 0.1 * passed
        self._last = now

    def cost(self, seconds: float, away: float = 0.0) -> None:
        """A snapshot has taken so many seconds of a processor: the whole of it is counted, though most of it runs
        beside the training. Its copy to a neighbour took `away` seconds: the next one is not due before it is there."""
        if self._fixed or not self._step_seconds:
            return
        self.interval = 1
        while self.interval < MOST and max(seconds / SHARE, away) > self._step_seconds * self.interval:
            self.interval *= 2

    def due(self, step: int) -> bool:
        return step % self.interval == 0


logger = logging.getLogger(__name__)


class Snapshots:
    """The writer's side of one memory with two slots."""

    def __init__(self, memory: KeptMemory) -> None:
        self.memory = memory
        self.seconds = 0.0
        """How long the last copy and its checksum took."""
        self._thread: threading.Thread | None = None
        self._copied = threading.Event()
        self._copied.set()
        self._failed: Exception | None = None

    @classmethod
    def create(cls, maker: Maker, layout: MemoryLayout, capacity: int) -> Snapshots:
        return cls(KeptMemory.create(maker, COPIES, layout, capacity, SLOTS, SLOTS))

    def take(self, tensors: Mapping[str, torch.Tensor], record: dict[str, Any], wait: bool = False) -> None:
        """Begin a snapshot of these tensors; with `wait` it is committed on return.

        The tensors must not be written until `wait_copied` has returned. A snapshot that is still under way is
        waited for first. Raises what went wrong in the last one.
        """
        self.finish()
        fixed = decode(encode(record))  # its parts belong to the training, which goes on meanwhile
        self._copied.clear()
        ready = _ready(tensors)
        self._thread = threading.Thread(
            target=self._run, args=(dict(tensors), fixed, ready), name="slurm-ft snapshot", daemon=True
        )
        self._thread.start()
        if wait:
            self.finish()

    def wait_copied(self) -> None:
        """Until the tensors of the snapshot under way may be written again."""
        self._copied.wait()

    def finish(self) -> None:
        """Until the snapshot under way is committed. Raises what went wrong with it."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        failed, self._failed = self._failed, None
        if failed is not None:
            raise failed

    def _run(self, tensors: dict[str, torch.Tensor], record: dict[str, Any], ready: Any) -> None:
        begin = time.monotonic()
        try:
            self._write(tensors, record, ready)
        except (OSError, Damaged, Unkeepable) as error:
            self._failed = error
        except Exception as error:
            self._failed = Damaged(f"a snapshot failed: {error!r}")
        finally:
            self.seconds = time.monotonic() - begin
            self._copied.set()

    def _write(self, tensors: dict[str, torch.Tensor], record: dict[str, Any], ready: Any) -> None:
        number = self.memory.word + 1
        slot = number % SLOTS
        self.memory.forget_record(number)
        with _beside(ready):
            for entry in self.memory.layout.entries:
                copy(self.memory.view(entry, slot), tensors[entry.name])
        self._copied.set()
        data = encode(record | {"checksum": checksum(self.memory.slot(slot))})
        if not self.memory.fits(len(data)):
            raise Damaged(f"a record of {len(data)} bytes has no room")
        self.memory.write_record(number, data)
        self.memory.word = number


def copy(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy; within host memory with other threads running meanwhile."""
    on_host = source.device.type == target.device.type == "cpu"
    if on_host and source.is_contiguous() and source.stride() == target.stride() and source.dtype == target.dtype:
        ctypes.memmove(target.data_ptr(), source.data_ptr(), source.numel() * source.element_size())
    else:
        with torch.no_grad():
            target.copy_(source.detach())


def _ready(tensors: Mapping[str, torch.Tensor]) -> Any:
    """On a GPU: a mark in the stream that writes the tensors, behind their last write. Unproven on hardware."""
    device = next((tensor.device for tensor in tensors.values() if tensor.device.type == "cuda"), None)
    if device is None:
        return None
    event = torch.cuda.Event()
    event.record(torch.cuda.current_stream(device))
    return device, event


@contextlib.contextmanager
def _beside(ready: Any) -> Iterator[None]:
    """On a GPU: copy in a stream of our own, behind the mark; leave when the copies are done."""
    if ready is None:
        yield
        return
    device, event = ready
    stream = torch.cuda.Stream(device)
    with torch.cuda.stream(stream):
        stream.wait_event(event)
        try:
            yield
        finally:
            stream.synchronize()


class Snapshot:
    """One valid snapshot that was found: its record, and its tensors as views of the held memory."""

    def __init__(self, memory: KeptMemory, number: int) -> None:
        """Raises Damaged when it is not whole. Does not check the tensors; `check` does."""
        self.memory, self.number = memory, number
        self.record: dict[str, Any] = memory.read_record(number)

    def check(self) -> None:
        """Raises Damaged when the tensors are not what was written."""
        if not is_right(self.memory.slot(self.number % SLOTS), str(self.record.get("checksum"))):
            raise Damaged(f"the tensors of snapshot {self.number} are damaged")

    def tensors(self) -> dict[str, torch.Tensor]:
        return {entry.name: self.memory.view(entry, self.number % SLOTS) for entry in self.memory.layout.entries}


def readable(memory: KeptMemory, newest_only: bool = False) -> list[Snapshot]:
    """The whole snapshots in a memory, newest first: the committed one, and the one before it if it was not
    begun to be written over. Tensors are checked, which takes as long as reading them: with `newest_only` the
    older one is looked at only when the newer one is damaged."""
    found = []
    for number in (memory.word, memory.word - 1):
        try:
            kept = Snapshot(memory, number)
            kept.check()
        except Damaged as error:
            logger.info("%s", error)
        else:
            found.append(kept)
            if newest_only:
                break
    return found


class KeepSnapshots(KeptName):
    """The holder of the snapshots."""

    def __init__(
        self, client: KeeperClient, name: str, sources: Sources, digest: str, why: list[str], pace: SnapshotPace
    ) -> None:
        super().__init__(client, name, sources, digest, why)
        self.pace = pace
        self.snapshots: Snapshots | None = None
        self.found: list[Snapshot] = []

    def find(self) -> list[Candidate]:
        """The whole snapshots that the process before has left."""
        descriptors = self.claim(both=not self.pace.alone)
        if not descriptors:
            return []
        try:
            memory = KeptMemory.adopt(descriptors[0], COPIES)
        except Damaged as error:
            close_all(descriptors)
            self.why.append(f"snapshot: {error}")
            return []
        self.snapshots = Snapshots(memory)
        self.found = readable(memory, newest_only=self.pace.alone)  # ranks that must agree want a choice
        if not self.found:
            self.why.append("no snapshot is whole")
        return [Candidate(SNAPSHOT, int(s.record["step"]), str(s.record["mark"])) for s in self.found]

    def take(self, offer: Candidate) -> dict[str, Any]:
        """Copy this snapshot into the tensors, and forget one that is newer; gives its record."""
        chosen = next(s for s in self.found if (s.record["step"], s.record["mark"]) == (offer.step, offer.mark))
        own, kept = self.sources.tensors(), chosen.tensors()
        for entry in chosen.memory.layout.entries:
            if entry.name in own:
                copy(local(own[entry.name]).detach(), kept[entry.name])
            else:
                self.sources.make(entry, kept[entry.name].clone(), to_device=True)
        # The steps of a newer one are done again, and other ranks will have them as they were the second time. By this
        # one store nothing finds it any more, and the next snapshot goes where it is.
        chosen.memory.word = chosen.number
        return chosen.record

    def pass_over(self) -> None:
        """The training goes on from something else: what was found is of steps that may be done again by all ranks."""
        if self.snapshots is not None:
            self.snapshots.memory.word = 0

    def begin(self) -> None:
        """The tensors are about to be written: wait until they are copied."""
        if self.snapshots is not None:
            self.snapshots.wait_copied()

    def commit(self, tensors: Mapping[str, torch.Tensor], record: dict[str, Any], now: bool) -> None:
        """The tensors are whole: begin a snapshot if one is due, or asked for by `now`."""
        self.pace.stepped(time.monotonic())
        if now or self.pace.due(record["step"]) or self.snapshots is None:
            self._begin(tensors, record)

    def _begin(self, tensors: Mapping[str, torch.Tensor], record: dict[str, Any]) -> None:
        """The first one, and one of a state that has changed its form, is waited for."""
        plain = {n: local(t).clone() if n.startswith(BUFFER) else local(t) for n, t in tensors.items()}
        layout = plan(plain, sharded(tensors))
        if self.snapshots is not None:
            self.snapshots.finish()
            self.pace.cost(self.snapshots.seconds, self.snapshots.memory.away)
            if [e.form for e in self.snapshots.memory.layout.entries] == [e.form for e in layout.entries]:
                self.snapshots.take(plain, record)
                return
        old, self.snapshots = self.snapshots, Snapshots.create(self.client, layout, 2 * len(encode(record)) + ROOM)
        self.snapshots.take(plain, record, wait=True)
        self.put([self.snapshots.memory.descriptor])
        if old is not None:
            old.memory.close()

    def close(self) -> None:
        """Let go of it, once the snapshot under way is done."""
        if self.snapshots is not None:
            snapshots, self.snapshots = self.snapshots, None
            try:
                snapshots.finish()
            finally:
                snapshots.memory.close()
