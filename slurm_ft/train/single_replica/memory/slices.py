"""Divides the tensors that several ranks have among those ranks, so that a snapshot holds each of them once.

The tensors that one process group replicates are laid out consecutively, and cut into one range of bytes for each of
its ranks. After a restart, each rank loads its range and broadcasts it.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from slurm_ft.keeper.memory_format import round_up
from slurm_ft.train.single_replica.memory.schedule import Fingerprints
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.tensor_layout import ALIGNMENT, Entry, MemoryLayout, plan

MIN_BYTES = 64 << 10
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
            if tensor.nbytes >= MIN_BYTES and tensor_bytes.is_dense(tensor) and group.size() > 1:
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
