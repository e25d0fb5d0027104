"""What a rank's snapshot holds: how it is collected from a training, and loaded into one.

Tensors that several ranks have are divided among those ranks, so that a snapshot holds each of them once. The tensors
that one process group replicates are laid out consecutively, and cut into one range of bytes for each of its ranks.
After a restart, each rank loads its range and broadcasts it.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from slurm_ft.keeper.memory_format import round_up
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica import step_state
from slurm_ft.train.single_replica.memory.schedule import Fingerprints, are_equal
from slurm_ft.train.single_replica.memory.snapshots import Snapshot, copy
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.codec import dtype_of
from slurm_ft.train.state.errors import InvalidState, Misfit
from slurm_ft.train.state.readback import Readback
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.tensor_layout import ALIGNMENT, Entry, MemoryLayout, plan
from slurm_ft.train.state.training_state import BUFFER, TrainingState, sharded

MIN_SLICED_BYTES = 64 << 10
"""Smaller tensors stay whole in each rank. They take little memory, and may differ by rounding."""
BROADCAST_BYTES = 64 << 20
"""Limits the GPU memory through which offloaded tensors are sent."""

Tensors = Mapping[str, torch.Tensor]


class Replicated(NamedTuple):
    """Tensors that are equal in all ranks of a process group."""

    group: Any
    layout: MemoryLayout

    @property
    def key(self) -> str:
        """A name that is equal in the ranks of this group, and only there."""
        return str(zlib.crc32(repr(dist.get_process_group_ranks(self.group)).encode()))

    def ranges(self, member: int) -> Iterator[tuple[Entry, slice]]:
        """Yields the bytes of each tensor that the rank with this number in the group keeps."""
        length = round_up(-(-self.layout.size // self.group.size()), ALIGNMENT)
        for entry in self.layout.entries:
            start = max(0, member * length - entry.offset)
            end = min(entry.size, (member + 1) * length - entry.offset)
            if start < end:
                yield entry, slice(start, end)


class Slices:
    """One rank's part of the replicated tensors. Only `fill` needs the process groups after the construction."""

    def __init__(self, parts: Sequence[Replicated] = ()) -> None:
        self.parts = list(parts)
        self.names = {entry.name for part in parts for entry in part.layout.entries}
        self._own = {entry.name: span for part in parts for entry, span in part.ranges(part.group.rank())}
        self._keys = [part.key for part in parts]

    @staticmethod
    def plan(tensors: Tensors, shards: set[str], groups: Mapping[str, Any]) -> Slices:
        """Divides the large, dense tensors among the ranks that replicate them.

        `groups` has the process group of each replicated tensor.
        """
        by_group: dict[Any, dict[str, torch.Tensor]] = {}
        for name, group in groups.items():
            tensor = tensors[name]
            if tensor.nbytes >= MIN_SLICED_BYTES and tensor_bytes.is_dense(tensor) and group.size() > 1:
                by_group.setdefault(group, {})[name] = tensor
        return Slices([Replicated(group, plan(members, shards)) for group, members in by_group.items()])

    def cut(self, tensors: Tensors) -> dict[str, torch.Tensor]:
        """Returns the tensors with flat views of this rank's ranges in place of the replicated ones."""
        whole = {name: tensor for name, tensor in tensors.items() if name not in self.names}
        return whole | {name: _flat(tensors[name], span) for name, span in self._own.items()}

    def fingerprints(self, tensors: Tensors) -> Fingerprints:
        """Returns a checksum of the layout and of a sample of the values, for each process group."""
        found: Fingerprints = {}
        for key, part in zip(self._keys, self.parts, strict=True):
            sampled = [tensors[entry.name] for entry in tensor_bytes.spread(part.layout.entries)]
            found[key] = zlib.crc32(part.layout.to_bytes() + tensor_bytes.sample(sampled), found.get(key, 0))
        return found

    def fill(self, tensors: Tensors, own: Tensors, device: torch.device) -> None:
        """Fills the replicated `tensors` from each rank's `own` ranges. A collective that communicates on `device`."""
        for name, span in self._own.items():
            _flat(tensors[name], span).copy_(own[name])
        for part in self.parts:
            for member, source in enumerate(dist.get_process_group_ranks(part.group)):
                for entry, span in part.ranges(member):
                    for chunk in tensor_bytes.as_bytes(tensors[entry.name])[span].split(BROADCAST_BYTES):
                        sent = chunk.to(device)
                        dist.broadcast(sent, source, group=part.group)
                        if sent is not chunk:
                            chunk.copy_(sent)


def _flat(tensor: torch.Tensor, span: slice) -> torch.Tensor:
    return tensor_bytes.as_bytes(tensor)[span].view(tensor.dtype)


class Listed(NamedTuple):
    """A rank's tensors at one step, without copies of their memory.

    They are detached, because FSDP1 points its parameters at other memory in the next forward pass.
    """

    tensors: dict[str, torch.Tensor]
    layout: MemoryLayout
    """The layout of the tensors that `cut` returns."""
    slices: Slices
    sampled: list[str]
    """Some weights, by which a write during the copy is noticed. The last one is copied last."""

    def cut(self) -> dict[str, torch.Tensor]:
        return self.slices.cut(self.tensors)

    def start_sample(self) -> Readback[bytes]:
        """Reads a sample as it is at this point of the stream. Only the training thread may call it."""
        tensors = self.cut()
        return Readback(tensor_bytes.sample_views([tensors[name] for name in self.sampled]), b"".join)

    def fields(self) -> dict[str, Any]:
        """Returns what the record must say of the replicated tensors. It reads a sample of them."""
        if not self.slices.parts:
            return {}
        layouts = [[part.layout.to_bytes().decode(), part.layout.size] for part in self.slices.parts]
        return {"replicated": layouts, "fingerprints": self.slices.fingerprints(self.tensors)}


class Contents:
    """Lists the tensors of one training in one rank. The layout is computed only when they have changed."""

    def __init__(self, sources: TrainingState) -> None:
        self._sources = sources
        self._is_slicing = False
        self._signatures: list[Any] = []
        self._names: list[str] = []
        self._buffers: list[str] = []
        self._sampled: list[str] = []
        self._layout = MemoryLayout(())
        self._slices = Slices()

    def start_slicing(self) -> None:
        """Has the replicated tensors count once from now on, if they are indeed equal. A collective."""
        self._is_slicing = True
        self._names = []
        listed = self.list()
        if not collectives.replica().reduce(listed.slices.fingerprints(listed.tensors), are_equal):
            self.stop_slicing()

    def stop_slicing(self) -> None:
        self._is_slicing = False
        self._names = []

    def list(self) -> Listed:
        """Returns the current tensors and their layout. Call it in the training thread.

        Buffers are copied on their device, because a forward pass may write them.
        """
        originals = self._sources.tensors()
        tensors = {name: local(tensor).detach() for name, tensor in originals.items()}
        signatures = [(tensor.dtype, tensor.shape, tensor.stride()) for tensor in tensors.values()]
        if [*tensors] != self._names or signatures != self._signatures:
            self._plan(tensors, originals)
            self._signatures = signatures
        for name in self._buffers:
            tensors[name] = tensors[name].clone()
        return Listed(tensors, self._layout, self._slices, self._sampled)

    def _plan(self, tensors: Mapping[str, torch.Tensor], originals: Mapping[str, torch.Tensor]) -> None:
        shards = sharded(originals)
        groups = parallelism.replica_groups(self._sources, originals) if self._is_slicing else {}
        self._slices = Slices.plan(tensors, shards, groups)
        self._layout = plan(self._slices.cut(tensors), shards)
        weights = [entry.name for entry in self._layout.entries if entry.name.startswith("model.") and entry.numel]
        self._sampled = [*tensor_bytes.spread(weights), *weights[-1:]]
        self._names = [*tensors]
        self._buffers = [name for name in tensors if name.startswith(BUFFER)]


class Loading:
    """Loads a snapshot into a training. Only `finish` is a collective, so the ranks can first share their errors."""

    def __init__(self, sources: TrainingState, snapshot: Snapshot) -> None:
        """Loads all but the replicated tensors. Raises InvalidState."""
        self._sources = sources
        self._record = snapshot.record
        self._saved = snapshot.tensors()
        layouts = [MemoryLayout.from_bytes(text.encode(), size) for text, size in self._record.get("replicated", ())]
        replicated = {entry.name: entry for layout in layouts for entry in layout.entries}
        own = sources.tensors()
        for entry in snapshot.memory.layout.entries:
            if entry.name in replicated:
                continue
            if entry.name in own:
                copy(local(own[entry.name]).detach(), self._saved[entry.name])
            else:
                sources.add_optimizer_tensor(entry, self._saved[entry.name].clone(), to_device=True)
        for entry in replicated.values():
            if entry.name not in own:
                empty = torch.empty_strided(entry.shape, entry.stride, dtype=dtype_of(entry.dtype), device="cpu")
                sources.add_optimizer_tensor(entry, empty, to_device=True)
        self._slices = Slices([self._find_group(layout) for layout in layouts])
        self.fingerprints: Fingerprints = self._record.get("fingerprints", {})
        if self.fingerprints.keys() != {part.key for part in self._slices.parts}:
            raise Misfit("other ranks have replicated its tensors than in this job")

    def _find_group(self, layout: MemoryLayout) -> Replicated:
        tensors = self._sources.tensors()
        groups = parallelism.replica_groups(self._sources, tensors)
        found = {groups.get(entry.name) for entry in layout.entries}
        has_same_strides = all(local(tensors[entry.name]).stride() == entry.stride for entry in layout.entries)
        if len(found) != 1 or None in found or not has_same_strides:
            raise Misfit("its tensors were replicated or laid out in another way than in this job")
        return Replicated(found.pop(), layout)

    def finish(self) -> None:
        sources = self._sources
        if self._slices.parts:
            tensors = {name: local(tensor).detach() for name, tensor in sources.tensors().items()}
            self._slices.fill(tensors, self._saved, collectives.device_for(sources.device()))
        step_state.load_record(sources, self._record)


def first_problem(ranks: list[InvalidState | Fingerprints]) -> InvalidState | None:
    """Takes each rank's error or `Loading.fingerprints`, and returns why the snapshot cannot be used."""
    if errors := [each for each in ranks if isinstance(each, InvalidState)]:
        return errors[0]
    if not are_equal([each for each in ranks if isinstance(each, dict)]):
        return InvalidState("its replicated tensors differed between the ranks")
    return None
