"""The just-in-time checkpoint of a sharded state, which only the end of a training allows: then all ranks are alive.

Without it, a failure while the script evaluates or saves its result would repeat the end of the training. Each rank
writes one file, and the checkpoint is complete when all exist.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import torch

from slurm_ft.train.recovery.candidate import JIT, Candidate
from slurm_ft.train.recovery.journal import Training
from slurm_ft.train.recovery.step_state import StepState
from slurm_ft.train.runtime import collectives, weights
from slurm_ft.train.runtime.pickles import require_private
from slurm_ft.train.state import fingerprint
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.tensor_layout import MemoryLayout, plan
from slurm_ft.train.state.training_state import TrainingState, sharded
from slurm_ft.util import private

MAX_REPLICATED_BYTES = 16 << 30
MAX_SHARE_OF_FREE_SPACE = 0.25


class FinalShards:
    def __init__(self, training: Training, sources: TrainingState, step_state: StepState) -> None:
        self._root = training.folder / "shards"
        self._sources = sources
        self._step_state = step_state
        group = collectives.replica()  # the script may have destroyed its process group by the time of `write`
        self._names = [f"{rank}-of-{group.size}" for rank in range(group.size)]
        self._name = self._names[group.rank]

    def write(self, step: int) -> None:
        """Writes this rank's file, unless its weights have changed since the last step."""
        small_state = self._step_state.pack(step)
        file = self._root / f"step-{step}" / self._name
        if small_state is None or file.exists():
            return
        tensors = self._sources.tensors()
        shards = {name: local(tensor).detach() for name, tensor in tensors.items()}
        if not self._has_room(shards):
            return
        layout = plan(shards, sharded(tensors))
        content = {
            "tensors": shards,
            "fingerprint": fingerprint.of_rank(shards),
            "layout": (layout.to_bytes(), layout.size),
            "deferred": self._sources.deferred_state(),
            "small_state": small_state,
        }
        private.make_folder(file.parent)
        partial = file.with_suffix(".part")
        try:
            with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, private.FILE_MODE), "wb") as stream:
                torch.serialization.save(content, stream)  # not torch.save, whose hooks watch the script's checkpoints
            partial.replace(file)
        except (OSError, RuntimeError):  # the disk may be full, and the script has yet to save its result
            shutil.rmtree(file.parent, ignore_errors=True)
            raise
        for older in self._root.glob(f"step-*/{self._name}"):  # a resubmission has extended the training
            if older != file:
                older.unlink(missing_ok=True)

    def _has_room(self, shards: dict[str, torch.Tensor]) -> bool:
        total = len(self._names) * sum(shard.nbytes for shard in shards.values())
        parameters = (parameter for module in self._sources.modules for parameter in module.parameters())
        # With ZeRO-1 and ZeRO-2, each rank would write the whole model.
        has_sharded_weights = any(weights.is_shard(each) or hasattr(each, "ds_tensor") for each in parameters)
        if not has_sharded_weights and total > MAX_REPLICATED_BYTES:
            return False
        return total <= MAX_SHARE_OF_FREE_SPACE * shutil.disk_usage(self._root.parent).free

    def candidates(self) -> list[Candidate]:
        """Deletes incomplete checkpoints, whose files must not meet those of a later attempt. A collective."""

        def find() -> list[Candidate]:
            complete = [folder for folder in self._root.glob("step-*") if set(self._names) <= set(os.listdir(folder))]
            for folder in set(self._root.glob("step-*")) - set(complete):
                shutil.rmtree(folder, ignore_errors=True)
            return [Candidate(JIT, int(folder.name.removeprefix("step-")), path=str(folder)) for folder in complete]

        return collectives.replica().broadcast(find)

    def restore(self, checkpoint: Candidate) -> int:
        """Returns the stage of the restored step. A collective, which raises InvalidState in all ranks or in none."""
        group = collectives.replica()
        file = Path(checkpoint.path, self._name)
        require_private(file)
        try:
            content = torch.serialization.load(file, map_location="cpu", weights_only=False, mmap=True)
            if not self._step_state.fits(content["small_state"]):
                raise InvalidState("it belongs to another model or optimizer")
            self._load_tensors(content["tensors"], MemoryLayout.from_bytes(*content["layout"]))
            loaded = fingerprint.of_rank(self._sources.tensors())
            error = "its fingerprint does not match" if fingerprint.differences(content["fingerprint"], loaded) else ""
        except (RuntimeError, InvalidState) as failure:
            error = str(failure)
        if error := group.first_error(error):
            raise InvalidState(error)
        self._sources.load_deferred_state(content["deferred"])
        self._step_state.restore(content["small_state"])
        return int(content["small_state"]["stage"])

    def _load_tensors(self, saved: dict[str, torch.Tensor], layout: MemoryLayout) -> None:
        own = self._sources.tensors()
        for entry in layout.entries:
            if entry.name in own:
                local(own[entry.name]).detach().copy_(saved[entry.name])
            else:
                self._sources.add_optimizer_tensor(entry, saved[entry.name].clone(), to_device=True)
