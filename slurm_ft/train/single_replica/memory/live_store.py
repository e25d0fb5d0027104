"""Moves a training's tensors into live memory (live.py), and reattaches them after a restart."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any

import torch

from slurm_ft import native
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import FORMAT
from slurm_ft.keeper.protocol import close_all
from slurm_ft.train.recovery.candidate import LIVE, Candidate
from slurm_ft.train.single_replica.memory.live import Live
from slurm_ft.train.single_replica.memory.snapshots import copy
from slurm_ft.train.single_replica.memory.store import RECORD_HEADROOM, StateStore, candidate_of
from slurm_ft.train.state.codec import encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import local, wait_for_gpu
from slurm_ft.train.state.tensor_layout import Entry, plan
from slurm_ft.train.state.training_state import (
    BUFFER,
    ORIGINAL,
    TrainingState,
    on_gpu,
    set_storage,
    sharded,
    uses_storage,
)

MAX_INLINE_BYTES = 1024
"""When training on a GPU, host tensors of up to this many bytes are stored in the record."""
Tensors = Mapping[str, torch.Tensor]


class LiveStore(StateStore):
    """Keeps a training's tensors in live memory, and restores them after a restart."""

    _live: Live | None = None
    _registered = False
    _uses_gpu: bool | None = None
    _lockstep = False
    """Whether the host reads or writes kept tensors in each step, and so must not run ahead of the GPU."""

    def __init__(
        self, client: KeeperClient, name: str, sources: TrainingState, digest: str, reasons: list[str]
    ) -> None:
        super().__init__(client, name, LIVE, {"format": FORMAT, "digest": digest}, reasons)
        self.sources = sources

    def candidates(self) -> list[Candidate]:
        """Claims the previous process's state, and returns it if it is consistent. Its memory is reused either way."""
        descriptors = self.claim()
        if not descriptors:
            self.reasons.append("the keeper has no live state")
            return []
        try:
            self._live = Live.adopt(descriptors, native.load)
        except InvalidState as error:
            close_all(descriptors)
            self.reasons.append(f"live memory: {error}")
            return []
        self._registered = True
        try:
            record = self._live.record()
        except InvalidState as error:
            self.reasons.append(f"live memory: {error}")
            return []
        return [candidate_of(LIVE, record)]

    def restore(self, candidate: Candidate) -> dict[str, Any]:
        """Points the training's tensors at the kept memory, and returns the record."""
        assert self._live is not None
        record = self._live.record()
        own = self.sources.tensors()
        for entry in self._live.entries:
            if entry.name in record["absent"]:
                continue
            view = self._live.views[entry.name]
            if entry.name.startswith(BUFFER):
                copy(local(own[entry.name]).detach(), view)
            elif entry.name in own:
                _move(own[entry.name], self._live, entry.name, copy=False)
            else:
                self.sources.add_optimizer_tensor(entry, view)
        for name, value in record["carried"].items():
            if name in own:
                copy(local(own[name]).detach(), value)
            else:
                self.sources.add_optimizer_tensor(Entry(name, "", (), (), 0, False), value)
        self.sources.storage_replaced()
        self._split_and_set_lockstep(self.sources.tensors())  # decides `_lockstep` before the first write
        return record

    def move_to_keeper(self) -> None:
        """Moves the tensors into the keeper's memory. Call it before the first forward pass, which may cache their
        addresses."""
        tensors, inline = self._split_and_set_lockstep(self.sources.tensors())
        record_bytes = len(encode(self.sources.record())) + sum(200 + 2 * tensor.nbytes for tensor in inline.values())
        self._ensure_resident(tensors, record_bytes)

    def begin(self) -> None:
        """Marks the tensors as being written."""
        if self._live is not None:
            self._live.begin()
            if self._lockstep:
                wait_for_gpu()

    def commit(self, tensors: Tensors, record: dict[str, Any]) -> None:
        """Stores the record and the buffers, and marks the tensors as consistent."""
        tensors, inline = self._split_and_set_lockstep(tensors)
        if self._lockstep:
            self.begin()
        # Reused memory may hold tensors of an earlier process that this one has not created yet.
        absent = sorted(self._live.views.keys() - tensors.keys()) if self._live is not None else []
        small = {"carried": {name: local(tensor) for name, tensor in inline.items()}, "absent": absent}
        data = encode(record | small)
        live = self._ensure_resident(tensors, len(data))
        for name, tensor in tensors.items():
            if name.startswith(BUFFER):
                copy(live.views[name], local(tensor))
        live.commit(data)

    def close(self) -> None:
        """Closes the descriptors. The tensors stay valid."""
        if self._live is not None:
            self._live.close()
            self._live = None

    def _split_and_set_lockstep(self, tensors: Tensors) -> tuple[Tensors, Tensors]:
        """Returns the tensors for live memory and the tensors for the record, and updates `_lockstep`.

        The host runs ahead of a GPU, so small host tensors need one copy per step and go into the record. DiLoCo's
        weights of the last sync step change in stream order, like GPU tensors. Any other host tensor needs `_lockstep`.
        """
        if self._uses_gpu is None:
            self._uses_gpu = any(on_gpu(tensor) for tensor in tensors.values())
        if not self._uses_gpu:
            self._lockstep = torch.cuda.is_initialized()  # the state may be offloaded to pinned memory
            return tensors, {}
        on_host = {name: t for name, t in tensors.items() if not on_gpu(t) and not name.startswith(ORIGINAL)}
        inline = {
            name: tensor
            for name, tensor in on_host.items()
            if local(tensor).nbytes <= MAX_INLINE_BYTES and not name.startswith(BUFFER)
        }
        self._lockstep = any(name not in inline or local(tensor).is_pinned() for name, tensor in on_host.items())
        return {name: tensor for name, tensor in tensors.items() if name not in inline}, inline

    def _ensure_resident(self, tensors: Tensors, record_bytes: int) -> Live:
        """Moves any remaining tensors into live memory and registers it with the keeper. Leaves it marked as being
        written."""
        if self._live is None or not self._live.memories[0].fits(record_bytes):
            old = self._live
            self._live = self._drop_and_allocate(tensors, record_bytes)
            self._registered = False
            if old is not None:
                old.close()  # its tensors keep the mapping alive until they have moved
        live = self._live
        live.begin()
        new = {name: tensor for name, tensor in tensors.items() if name not in live.views}
        if new:
            self._grow(live, new)
            self._registered = False
        views = live.views
        outside = [n for n, t in tensors.items() if not n.startswith(BUFFER) and not uses_storage(t, views[n])]
        if outside:
            wait_for_gpu()
            for name in outside:
                _move(tensors[name], live, name, copy=True)
            self.sources.storage_replaced()
            for name in outside:
                if not uses_storage(tensors[name], views[name]):
                    raise InvalidState(
                        f"{name} cannot stay in the keeper's memory (FSDP pads it): use --keeper snapshot"
                    )
        if not self._registered:
            self.put(live.descriptors)
            self._registered = True
        return live

    def _drop_and_allocate(self, tensors: Tensors, record_bytes: int) -> Live:
        """Drops the keeper's entry, if there is live memory already, and allocates a segment for the host tensors."""
        if shared := overlapping(tensors):
            raise InvalidState(f"{shared[0]} and {shared[1]} share memory: use --keeper snapshot")
        if self._live is not None:
            self.drop()
        on_host = {name: tensor for name, tensor in tensors.items() if not on_gpu(tensor)}
        layout = plan({name: local(tensor) for name, tensor in on_host.items()}, sharded(on_host))
        return Live.create(self.client, layout, 2 * record_bytes + RECORD_HEADROOM, on_gpu=len(on_host) < len(tensors))

    def _grow(self, live: Live, new: Tensors) -> None:
        """Allocates memory for new tensors: one segment per device."""
        plain = {name: local(tensor) for name, tensor in new.items()}
        by_device: dict[int, dict[str, torch.Tensor]] = {}
        for name, tensor in plain.items():
            by_device.setdefault(tensor.get_device() if on_gpu(tensor) else -1, {})[name] = tensor
        for device, group in sorted(by_device.items()):
            shards = sharded(new) & group.keys()
            if device < 0:
                live.grow(self.client, group, shards)
            else:
                live.grow_on_device(self.client, native.load(), device, group, shards)


def _move(tensor: torch.Tensor, live: Live, name: str, copy: bool) -> None:
    """Makes `tensor` use its live memory. A pinned tensor stays pinned."""
    if local(tensor).is_pinned():
        live.pin(name)
    set_storage(tensor, live.views[name], copy)


def overlapping(tensors: Tensors) -> tuple[str, str] | None:
    """Returns the names of two tensors that share memory, or None. Moving them separately would break the sharing."""
    spans = []
    for name, tensor in tensors.items():
        own = local(tensor)
        if own.numel():
            last = sum((size - 1) * step for size, step in zip(own.shape, own.stride(), strict=True))
            spans.append((own.data_ptr(), own.data_ptr() + (last + 1) * own.element_size(), name))
    spans.sort()
    for (_, end, first), (begin, _, second) in itertools.pairwise(spans):
        if begin < end:
            return first, second
    return None
