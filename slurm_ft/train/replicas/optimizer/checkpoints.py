"""Writes and reads the checkpoints of ReplicatedOptimizer with torch.distributed.checkpoint.

Before anything is written, the parameters and the optimizer's state are checked for NaN and infinity, and the buffers
for NaN. A replica that its peers have left behind skips a path at which a peer has completed a later step.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import threading
import traceback
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import (
    get_model_state_dict,
    get_optimizer_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.fsdp import FullyShardedDataParallel

from slurm_ft.train.notices import warn
from slurm_ft.train.patches import object_collectives
from slurm_ft.train.patches.torch_internals import checkpoint_names, read_checkpoint_metadata, trained_parameters
from slurm_ft.train.recovery import stamp
from slurm_ft.train.recovery.checkpoint_writer import DeferredWriter, ReplacingWriter
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.saver import NOT_FINITE
from slurm_ft.train.recovery.stamp import Stamp
from slurm_ft.train.replicas.optimizer import rank_values
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.replicas.optimizer.stored_entries import LAYOUTS_KEY, Layout, StoredEntries
from slurm_ft.train.replicas.optimizer.stored_optimizers import LAYOUT_KEY, StoredOptimizers
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.guards.pickles import require_private
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.shards import State, Stateful, parameters_of
from slurm_ft.util import private

_write_numbers = itertools.count()


class OptimizerCheckpoints:
    """Writes and loads a replica's state. All its ranks call each method together. `manager` has the step.

    A checkpoint has the keys `model`, `optimizer`, `extra` and `torchft`. Except in earlier releases, it also has
    `loop`, a stamp, the `parameters` that only an optimizer has, and the keys of stored_optimizers.py,
    stored_entries.py and rank_values.py.
    """

    def __init__(self, manager: Stateful, state: ReplicatedState) -> None:
        self._manager = manager
        self._state = state
        self._background: threading.Thread | None = None

    @property
    def _uses_fsdp1(self) -> bool:
        return any(isinstance(module, FullyShardedDataParallel) for module in self._state.model.modules())

    def _stored_optimizers(self) -> StoredOptimizers | None:
        """Returns the optimizers' stored form. None with FSDP1, whose flat parameters only torch can map."""
        if self._uses_fsdp1:
            return None
        outside = {parameter: name for name, parameter in self._outside_model().items()}
        return StoredOptimizers(self._state.optimizers, self._names() | outside)

    def _names(self) -> dict[torch.Tensor, str]:
        """Returns the key of each of the model's parameters."""
        model = self._state.model
        return {parameter: min(checkpoint_names(model, name)) for name, parameter in trained_parameters(model).items()}

    def _outside_model(self) -> dict[str, torch.Tensor]:
        """Returns the parameters that only an optimizer has, such as a loss function's temperature."""
        if self._uses_fsdp1:
            return {}
        known = set(trained_parameters(self._state.model).values())
        others = (parameter for parameter in self._state.optimized() if parameter not in known)
        return {f"<optimizer>.{number}": parameter for number, parameter in enumerate(others)}

    def _contents(self) -> State:
        """Returns all live values but the optimizers' state."""
        state = self._state
        return {
            "model": get_model_state_dict(state.model),
            "parameters": {name: parameter.detach() for name, parameter in self._outside_model().items()},
            "extra": state.extra_state(),
            "torchft": self._manager.state_dict(),
        }

    def _optimizers_to_write(self) -> State:
        stored = self._stored_optimizers()
        if stored is not None and stored.is_supported:
            return stored.contents()
        # Given no state and no gradients, torch would step the optimizer, in the writing replica alone.
        unstepped = [optimizer for optimizer in self._state.optimizers if not optimizer.state]
        for optimizer in unstepped:
            optimizer.state[optimizer.param_groups[0]["params"][0]] = {}
        contents = get_optimizer_state_dict(self._state.model, self._state.optimizers)
        for optimizer in unstepped:
            optimizer.state.clear()
        return {"optimizer": contents}

    def _contents_to_write(self) -> State:
        contents = self._contents() | self._optimizers_to_write()
        contents[LAYOUTS_KEY] = StoredEntries(self._state, contents).layouts()
        loop = self._state.loop_state()
        data = _merge_positions(collectives.replica().gather(loop["data"]))
        stateless = not any(optimizer.state for optimizer in self._state.optimizers)
        contents["loop"] = json.dumps(loop | {"data": data, "stateless": stateless})
        if tensors := self._named_tensors():
            conditions = self._state.loaders.conditions()
            contents[stamp.KEY] = Stamp.take(tensors, conditions, collectives.replica(), keeps_one_copy=True).to_json()
        return contents

    def _named_tensors(self) -> dict[str, torch.Tensor]:
        """Returns what the stamp covers. That is nothing with FSDP1, whose flat parameters depend on the wrapping."""
        if self._uses_fsdp1:
            return {}
        # By class, because another optimizer may give the same keys another meaning.
        optimizers = {f"{type(own).__name__}{index}": [own] for index, own in enumerate(self._state.optimizers)}
        return stamp.named_tensors(self._names(), optimizers)

    @object_collectives.signed()
    def write(self, folder: str, blocking: bool, written: Future[bool]) -> None:
        """Writes a checkpoint. `written` gets True once it is complete, or False if a peer has taken over."""
        step = self._manager.current_step()
        # Before the wait, during which a peer may write a newer state to the same place.
        writer = ReplacingWriter(folder, step) if blocking else DeferredWriter(folder, str(next(_write_numbers)), step)
        if self._background is not None:
            self._background.join()  # at most one copy of the state is in memory
        if not self._is_finite():
            print(f"slurm-ft: {folder} is not written: {NOT_FINITE}", file=sys.stderr)
            written.set_exception(FloatingPointError(NOT_FINITE))
        elif "://" in folder:  # torch chooses the writer
            dcp.save(self._contents_to_write(), checkpoint_id=folder, planner=rank_values.SavePlanner())
            written.set_result(True)
        elif not self._save_with(writer):
            written.set_result(False)
        elif blocking:
            if collectives.replica().rank == 0:
                private.forbid_foreign_writes(Path(folder))
            written.set_result(True)
        else:
            # Python waits for this thread before it exits.
            self._background = threading.Thread(target=_flush, args=(writer, written), name="checkpoint", daemon=False)
            self._background.start()

    def _save_with(self, writer: ReplacingWriter) -> bool:
        """Passes the state to `writer`. Returns False if a peer has taken over, which is no error for the script."""
        try:
            dcp.save(self._contents_to_write(), storage_writer=writer, planner=rank_values.SavePlanner())
        except dcp.CheckpointException:  # all ranks get it
            writer.discard()
            if collectives.replica().broadcast_patiently(writer.draft.is_overtaken):
                return False
            raise
        return True

    def _is_finite(self) -> bool:
        """Returns whether the state is finite in all ranks of the replica. This is a collective."""
        state = self._state
        trained = [parameter for parameter in state.optimized() if parameter.requires_grad]
        averages = [part.state_dict() for part in state.extra.values() if isinstance(part, torch.nn.Module)]
        finite = all_finite([trained, [optimizer.state for optimizer in state.optimizers]])
        finite = finite and all_finite([list(state.model.buffers()), averages], allow_inf=True)
        return collectives.replica().all(finite)

    @object_collectives.signed()
    def load(self, path: str) -> None:
        """Loads a checkpoint into the live state, and verifies it."""
        state = self._state
        collectives.replica().broadcast(lambda: _check_writers(path))
        stored = read_checkpoint_metadata(path).state_dict_metadata
        _check_rank_count(stored, path)
        texts: State = {key: "" for key in (LAYOUT_KEY, LAYOUTS_KEY, "loop", stamp.KEY) if key in stored}
        _read(path, texts)
        loop = json.loads(texts.get("loop", "{}"))

        # The optimizers come first, because torch's dry step may change the weights.
        optimizers = self._stored_optimizers()
        layouts = texts.get(LAYOUT_KEY)
        if optimizers is not None and layouts and optimizers.fit(layouts):
            optimizers.load(layouts, partial(_read, path), state.device())
        elif not self._load_optimizers_by_name(path, stored) and not loop.get("stateless"):
            warnings.warn(f"{path} has no optimizer state: the optimizer starts anew", stacklevel=4)

        contents = self._read_contents(path, stored, dict(texts.get(LAYOUTS_KEY, ())))
        set_model_state_dict(state.model, contents["model"])

        # Before `extra`, whose hooks may change the weights on purpose, as by swapping in an average.
        self._verify(Stamp.from_json(texts.get(stamp.KEY, ""), path), stored, path)
        state.load_extra_state(contents["extra"])
        self._manager.load_state_dict(contents["torchft"])
        state.load_loop_state(loop)

    def _read_contents(self, path: str, stored: Mapping[str, Any], layouts: Mapping[str, Layout]) -> State:
        """Reads all but the optimizers' state. Warns of stored entries of `extra` that the script lacks."""
        contents = self._contents()
        outside = contents["parameters"]
        contents["parameters"] = {name: outside[name] for name in outside if f"parameters.{name}" in stored}
        requested: set[str] = set()

        def read(entries: State) -> None:
            requested.update(_read(path, contents))
            requested.update(_read(path, entries))

        StoredEntries(self._state, contents).load(layouts, stored, read)
        unread = sorted(key for key in stored if key.startswith("extra.") and key not in requested)
        if unread:
            hint = "add each object to optimizer.extra, with all keys of its state, before optimizer.load()"
            warnings.warn(f"parts of {path} are not loaded ({', '.join(unread[:3])}): {hint}", stacklevel=5)
        return contents

    def _load_optimizers_by_name(self, path: str, stored: Collection[str]) -> bool:
        """Loads what fits the state that torch allocates in a dry step. Returns False if all of that is missing.

        This serves checkpoints without layouts, and other optimizers than the saved ones.
        """
        state = self._state
        prefixes = {key.rsplit(".", depth)[0] for key in stored for depth in range(1, key.count("."))}
        with self._unfrozen(prefixes):
            # torch allocates the state to load into only for an optimizer that has neither state nor gradients.
            for own in state.optimizers:
                own.zero_grad(set_to_none=True)
                if not all(own.state.get(parameter) for parameter in parameters_of(own) if parameter.requires_grad):
                    own.state.clear()
            optimizer = get_optimizer_state_dict(state.model, state.optimizers)
            # A parameter that never had a gradient has no state in the checkpoint, and must get none.
            moments = optimizer.get("state", {})
            is_expected = any(moments.values())
            moments |= {name: {} for name in moments if f"optimizer.state.{name}" not in prefixes}
            _read(path, {"optimizer": optimizer}, allow_partial_load=True)
            set_optimizer_state_dict(state.model, state.optimizers, optimizer)
        for own in state.optimizers:
            for parameter in [parameter for parameter, values in own.state.items() if not values]:
                del own.state[parameter]
        return any(moments.values()) or not is_expected

    def _verify(self, saved: Stamp | None, stored: Collection[str], path: str) -> None:
        """Ends the replica if the loaded tensors differ from the saved ones. `stored` has the checkpoint's keys.

        The script chose the path, so there is no other checkpoint to fall back to.
        """
        if saved is None:
            return
        differing = saved.differences(self._named_tensors(), collectives.replica())
        # A model may leave frozen weights out of its state_dict(). The script loads those, and may choose others.
        weights = [name.removeprefix("model.0.") for name in differing if name.startswith("model.0.")]
        omitted = [name for name in weights if f"model.{name}" not in stored]
        excused = {f"model.0.{name}" for name in omitted}
        damaged = [name for name in differing if name not in excused]
        if damaged:
            hint = "restore that checkpoint from a backup, or move it away to resume from an older one"
            refusal.refuse(stamp.describe_mismatch(damaged, path), hint)
        saved.require_no([f"the weight {name}, which the checkpoint omits, has changed" for name in omitted], path)
        self._state.loaders.expect(saved, path)

    @contextlib.contextmanager
    def _unfrozen(self, stored: set[str]) -> Iterator[None]:
        """Unfreezes the parameters with stored optimizer state, which torch would not load. The script may unfreeze
        them only once it sees the step."""
        model = self._state.model
        frozen = []
        for name, parameter in model.named_parameters():
            if parameter.requires_grad:
                continue
            if any(f"optimizer.state.{key}" in stored for key in checkpoint_names(model, name)):
                frozen.append(parameter)
        for parameter in frozen:
            parameter.requires_grad_(True)
        try:
            yield
        finally:
            for parameter in frozen:
                parameter.requires_grad_(False)


def _merge_positions(by_rank: Sequence[State]) -> State:
    """Returns the data positions of all ranks together. Each has current stream positions only for its own index."""
    merged: State = {}
    for rank, positions in enumerate(by_rank):
        for key, value in positions.items():
            is_own = key.endswith(f".{rank}")
            if is_own or key not in merged:
                merged[key] = value
    return merged


def _read(path: str, contents: State, allow_partial_load: bool = False) -> frozenset[str]:
    """Fills `contents` from a checkpoint, and returns its keys as they are stored. This is a collective."""
    planner = rank_values.LoadPlanner(allow_partial_load=allow_partial_load)
    dcp.load(contents, checkpoint_id=path, planner=planner)
    return planner.requested


def _check_rank_count(stored: Collection[str], path: str) -> None:
    """Refuses an optimizer state that belongs to other ranks. Of the buffers, DDP too keeps those of the first rank."""
    ranks, keys = rank_values.for_other_ranks(stored)
    if any(key.startswith("optimizer") for key in keys):
        cause = f"each of the {ranks} ranks that wrote {path} has an optimizer state of its own"
        size = collectives.replica().size
        refusal.refuse(f"{cause}, which cannot be divided among {size}", f"resume with {ranks} ranks per replica")
    extra = [key for key in keys if key.startswith("extra.")]
    if extra:
        warn("rank_values", f"{extra[0]} differs among the {ranks} ranks that wrote {path}; all get the first one's")


def _check_writers(path: str) -> None:
    """Refuses the run's newest checkpoint if another user could have changed its pickles. Any other path is the user's
    own choice, as with torch.distributed.checkpoint."""
    run = RankInfo.from_environ().run
    newest = last_save(run) if run else None
    if newest is not None and newest.path == path and "://" not in path:
        require_private(Path(path))


def _flush(writer: DeferredWriter, written: Future[bool]) -> None:
    """Completes a background write, and sets its result in `written`."""
    try:
        writer.flush()
        if RankInfo.from_environ().rank == 0:  # it has waited for the others
            private.forbid_foreign_writes(Path(writer.path))
    except BaseException as failure:
        traceback.print_exc()
        writer.discard()
        written.set_exception(failure)
    else:
        written.set_result(True)
