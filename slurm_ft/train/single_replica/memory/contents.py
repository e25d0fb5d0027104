"""What a rank's snapshot holds: how it is collected from a training, and loaded into one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica import step_state
from slurm_ft.train.single_replica.memory.schedule import Fingerprints, are_equal
from slurm_ft.train.single_replica.memory.slices import Replicated, Slices
from slurm_ft.train.single_replica.memory.snapshots import Snapshot, copy
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.codec import dtype_of
from slurm_ft.train.state.errors import InvalidState, Misfit
from slurm_ft.train.state.readback import Readback
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.tensor_layout import MemoryLayout, plan
from slurm_ft.train.state.training_state import BUFFER, TrainingState, sharded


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
