"""Storage writers for torch.distributed.checkpoint: one replaces a checkpoint safely, the other writes later."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import pickle
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.filesystem import FileSystem

from slurm_ft.train import signing
from slurm_ft.train.patches.torch_internals import default_store
from slurm_ft.train.recovery.drafts import Draft
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.write_progress import WatchedFile, watched
from slurm_ft.util import durable, lookup

POLL_INTERVAL = 0.05


class WatchedFileSystem(FileSystem):  # type: ignore[misc]
    """Opens files for writing, so that they report their progress."""

    def create_stream(self, path: str | Path, mode: str) -> io.BufferedWriter:
        return io.BufferedWriter(WatchedFile(path, mode))


class ReplacingWriter(dcp.FileSystemWriter):  # type: ignore[misc]
    """Leaves a checkpoint that is in the directory loadable until the new one is complete.

    The new shards have the tag of a `Draft` in their names, and one rename of `.metadata` switches to them.
    """

    def __init__(self, path: str, step: int = 0, **options: Any) -> None:
        super().__init__(path, **options)
        self.fs = WatchedFileSystem()
        self.draft = Draft(Path(path), step)  # that of rank 0 counts
        self._may_be_published = False

    @watched()
    def prepare_local_plan(self, plan: dcp.SavePlan) -> dcp.SavePlan:
        Path(self.path).mkdir(parents=True, exist_ok=True)  # without torch's warning about overwriting
        return plan

    @watched()
    def prepare_global_plan(self, plans: list[dcp.SavePlan]) -> list[dcp.SavePlan]:
        self.draft.path.mkdir()
        if self.draft.is_overtaken():  # that writer may have published before it could revoke this one
            raise FileExistsError(f"another replica has taken over the write to {self.path}")
        plans = list(super().prepare_global_plan(plans))
        for plan in plans:
            plan.storage_data.prefix += f"{self.draft.tag}_"
        return plans

    @watched()
    def write_data(self, plan: dcp.SavePlan, planner: Any) -> Any:
        return super().write_data(plan, planner)

    def finish(self, metadata: dcp.Metadata, results: list[list[Any]]) -> None:
        with watched():
            dcp.FileSystemWriter(self.draft.path).finish(metadata, results)
        self._publish()

    @watched()
    def _publish(self) -> None:
        """Switches the directory to the new checkpoint, and deletes the shards of earlier ones."""
        obsolete = {path.name for path in self.draft.revoke_earlier()}
        with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError):
            obsolete |= _shards(dcp.FileSystemReader(self.path).read_metadata())
        self._may_be_published = True  # on NFS, a rename that reports an error may have happened
        Path(self.draft.path, ".metadata").replace(Path(self.path, ".metadata"))
        durable.flush(self.path)  # torch flushes the files, but not the rename that makes the old shards obsolete
        self._delete(obsolete)

    @watched()
    def discard(self) -> None:
        """Frees the space of a write that has failed, for the next writer. Call it once no rank writes any more."""
        with contextlib.suppress(OSError):
            shards = [path.name for path in lookup.glob(Path(self.path), f"__*_{self.draft.tag}_*")]
            self._delete([] if self._may_be_published else shards)

    def _delete(self, shards: Iterable[str]) -> None:
        self.draft.remove()
        for name in shards:
            with contextlib.suppress(OSError):
                Path(self.path, Path(name).name).unlink()


def _shards(metadata: dcp.Metadata) -> set[str]:
    return {info.relative_path for info in metadata.storage_data.values()}


@dataclasses.dataclass
class _Staged:
    """Replaces the SavePlanner once the data has been copied to CPU memory."""

    data: dict[Any, Any]

    def resolve_data(self, item: Any) -> Any:
        return self.data.pop(item.index)


class DeferredWriter(ReplacingWriter):
    """During `dcp.save` it only copies this rank's share to CPU memory. `flush` then writes it, from any thread.

    Unlike `dcp.async_save`, this runs no collective in the background. It therefore needs no Gloo group beside NCCL,
    and the write survives the script's `destroy_process_group()`. `key` names the write in the replica's store.
    """

    def __init__(self, path: str, key: str, step: int = 0) -> None:
        super().__init__(path, step, per_thread_copy_ahead=0)  # copying ahead would touch a GPU from the thread
        ranks = dist.get_world_size() if dist.is_initialized() else 1
        self._rank: int = dist.get_rank() if ranks > 1 else 0
        self._shared_results: Any = default_store() if ranks > 1 else None
        self._keys = [f"slurm_ft/written/{key}/{rank}" for rank in range(ranks)]

    def write_data(self, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> torch.futures.Future[list[Any]]:
        self._plan = plan
        self._staged = _Staged({})
        for item in plan.items:
            data = planner.resolve_data(item)
            self._staged.data[item.index] = data.detach().to("cpu", copy=True) if torch.is_tensor(data) else data
        nothing: torch.futures.Future[list[Any]] = torch.futures.Future()
        nothing.set_result([])
        return nothing

    def finish(self, metadata: dcp.Metadata, results: list[list[Any]]) -> None:
        self._metadata = metadata

    def flush(self) -> None:
        """Writes this rank's shards. Rank 0 then waits for the other ranks and writes the metadata."""
        try:
            result = super().write_data(self._plan, self._staged).wait()
        except Exception as failure:  # rank 0 must receive the error, or it would wait forever
            result = describe(failure)
        self._staged.data.clear()
        results = [result]
        if self._rank:
            key = self._keys[self._rank]
            self._shared_results.set(key, signing.sign(key, pickle.dumps(result)))
        else:
            results += map(self._receive, self._keys[1:])
        errors = [result for result in results if isinstance(result, str)]
        if errors:
            raise OSError(f"{self.path} was not written: {errors[0]}")
        if self._rank == 0:
            super().finish(self._metadata, results)

    def _receive(self, key: str) -> Any:
        while not self._shared_results.check([key]):  # a blocking get() would lock the store for the training thread
            time.sleep(POLL_INTERVAL)
        result = pickle.loads(signing.verify(key, self._shared_results.get(key)))
        self._shared_results.delete_key(key)
        return result
