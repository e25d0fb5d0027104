"""Reads any part of any tensor of a save (saves.py), whatever parallelism has written it.

Only the shards that are needed are read, one at a time. The files stay open, so the run may delete them meanwhile. They
are not mapped, because NFS would answer that deletion with SIGBUS.
"""

from __future__ import annotations

import bisect
import contextlib
import zipfile
import zlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from pickle import UnpicklingError
from typing import Any, NamedTuple

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torch_internals import file_offset, innermost_tensor, map_tensors, shard_offsets
from slurm_ft.train.recovery import stamp
from slurm_ft.train.state.shards import State, local_shard
from slurm_ft.train.titan import migrations
from slurm_ft.train.titan.saves import FRAGMENT
from slurm_ft.util import lookup

WEIGHT = "weight"
OUTER_MOMENTUM = "outer momentum"
"""Kinds of tensors that belong to a parameter. The other kinds are the keys of the inner optimizer's state."""
OTHER_MODEL = "use the model and the version of torchtitan that wrote it"


def is_save(folder: Path) -> bool:
    """Returns whether the folder has a save, or a part of one."""
    return any(lookup.glob(folder, "rank-*.pt")) or any(lookup.glob(folder, "rank-*.tmp"))


def unreadable(folder: Path, why: object) -> UsageError:
    hint = "it is damaged, or its run is writing or deleting it; use another one"
    return UsageError(f"cannot read the checkpoint in {folder}: {why}", hint)


class RankFile:
    """One rank's file, which `stack` closes. The tensors in `state` have no data: `read` fetches it."""

    def __init__(self, folder: Path, rank: int, stack: contextlib.ExitStack) -> None:
        self._path = folder / f"rank-{rank}.pt"
        with self._reading():
            self._file = stack.enter_context(self._path.open("rb"))
            self._records = sorted(zipfile.ZipFile(self._file).infolist(), key=lambda record: record.header_offset)
            self._file.seek(0)
            self.state: State = torch.load(self._file, map_location="meta", weights_only=True)

    def read(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns a tensor of `state` with its data. Raises UsageError if that does not match its checksum."""
        tensor = innermost_tensor(tensor)
        start = file_offset(tensor)
        record = self._records[bisect.bisect_left(self._records, start, key=lambda record: record.header_offset) - 1]
        data = torch.empty(record.file_size, dtype=torch.uint8)
        with self._reading():
            self._file.seek(start)
            self._file.readinto(data.numpy())
            if record.CRC and zlib.crc32(data.numpy()) != record.CRC:  # a program can turn the checksums off
                raise ValueError("a tensor does not match its checksum")
        return data.view(tensor.dtype).as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except PermissionError:
            raise UsageError(f"no permission to read {self._path}", "ask its owner for access") from None
        except (OSError, EOFError, RuntimeError, ValueError, zipfile.BadZipFile, UnpicklingError) as failure:
            why = failure.strerror if isinstance(failure, OSError) else failure
            raise unreadable(self._path.parent, f"{self._path.name}: {why}") from None


class _Shard(NamedTuple):
    file: RankFile
    tensor: torch.Tensor


class OpenedSave:
    """A complete save, which `stack` closes. With DiLoCo, its weights are those that the replicas have agreed on.

    The constructor and the methods raise UsageError.
    """

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.files = [RankFile(folder, 0, stack)]
        self.files += [RankFile(folder, rank, stack) for rank in range(1, self.files[0].state["ranks"])]
        if len({file.state.get(stamp.KEY) for file in self.files}) > 1:
            raise unreadable(folder, "its files belong to different states")
        self._shards: dict[tuple[str, str], list[_Shard]] = defaultdict(list)
        for file in self.files:
            for key, tensor in (_inner_tensors(file.state) | _outer_tensors(file.state)).items():
                self._shards[key].append(_Shard(file, local_shard(tensor)))

    def has(self, name: str, kind: str) -> bool:
        return (name, kind) in self._shards

    def value(self, name: str, kind: str) -> Any:
        """Returns an entry of the optimizer's state that is not a tensor."""
        file, value = self._shards_of(name, kind)[0]
        return map_tensors(file.read, value)

    def fill(self, target: torch.Tensor, name: str, kind: str = WEIGHT) -> None:
        """Loads a tensor of the parameter or buffer `name` into `target`, or into this rank's shard of it."""
        own = local_shard(target)
        own_offsets = shard_offsets(target)
        missing = own.numel()
        for offsets, shard in self._locate(name, kind, tuple(target.shape)).items():
            part = own[_window(offsets, shard.tensor.shape, own_offsets)]
            if part.numel():
                part.copy_(shard.file.read(shard.tensor)[_window(own_offsets, own.shape, offsets)])
                missing -= part.numel()
        if missing:
            raise UsageError(f"the shards in {self.folder} do not add up to the {kind} of {name}", OTHER_MODEL)

    def _shards_of(self, name: str, kind: str) -> list[_Shard]:
        if not self.has(name, kind):
            raise UsageError(f"the checkpoint in {self.folder} has no {kind} for {name}", OTHER_MODEL)
        return self._shards[name, kind]

    def _locate(self, name: str, kind: str, shape: tuple[int, ...]) -> dict[tuple[int, ...], _Shard]:
        """Returns one copy of each shard, by its offsets in the whole tensor."""
        shards = [shard for shard in self._shards_of(name, kind) if shard.tensor.numel()]
        if not shape:  # such as Adam's step counter
            return {(): shards[0]}
        if "layout" not in self.files[0].state:
            inferred = migrations.infer_offsets(self.folder, name, shape, [shard.tensor.shape for shard in shards])
            return dict(zip(inferred, shards, strict=False))
        located: dict[tuple[int, ...], _Shard] = {}
        for shard in shards:
            saved_shape, offsets = shard.file.state["layout"][name]
            if saved_shape != shape:
                text = f"{name} has the shape {list(saved_shape)} in {self.folder}, and {list(shape)} in the model"
                raise UsageError(text, OTHER_MODEL)
            located.setdefault(offsets, shard)
        return located


def _window(offsets: tuple[int, ...], shape: torch.Size, origin: tuple[int, ...]) -> tuple[slice, ...]:
    """Returns the index of a box of the whole tensor in the shard that begins at `origin`."""
    starts = [offset - first for offset, first in zip(offsets, origin, strict=True)]
    return tuple(slice(max(start, 0), max(start + size, 0)) for start, size in zip(starts, shape, strict=True))


def _weights(state: State) -> State:
    parts = state["user"]["titan"]["model"]
    return {upstream.canonical_fqn(name): tensor for part in parts for name, tensor in part.items()}


def _inner_tensors(state: State) -> dict[tuple[str, str], torch.Tensor]:
    tensors = {(name, WEIGHT): tensor for name, tensor in _weights(state).items()}
    for optimizer in state["user"]["titan"]["optimizers"]:
        names = [name for group in optimizer["groups"] for name in group.get("param_names", ())]
        for name, entry in zip(names, optimizer["tensors"], strict=False):
            tensors |= {(upstream.canonical_fqn(name), kind): tensor for kind, tensor in entry.items()}
    return tensors


def _outer_tensors(state: State) -> dict[tuple[str, str], torch.Tensor]:
    """Returns DiLoCo's tensors. The writer's own weights are ahead of them in all fragments but the last one synced."""
    tensors: dict[tuple[str, str], torch.Tensor] = {}
    index = 0
    while fragment := state["user"].get(FRAGMENT.format(index)):
        agreed = fragment["original_parameters"]
        if "fragments" in state:
            names = state["fragments"][index]
        else:
            names = migrations.infer_fragment_names(agreed, _weights(state))
        if names is None:
            return {}
        tensors |= {(name, WEIGHT): tensor for name, tensor in zip(names, agreed.values(), strict=True)}
        outer = fragment["outer_optimizer"]["state"]
        if len(outer) == len(names):  # earlier releases also listed frozen parameters, which have no momentum
            tensors |= {(names[number], OUTER_MOMENTUM): entry["momentum_buffer"] for number, entry in outer.items()}
        index += 1
    return tensors
