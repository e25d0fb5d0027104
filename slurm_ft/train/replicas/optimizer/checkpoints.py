"""Writes and reads the checkpoints of ReplicatedOptimizer with torch.distributed.checkpoint."""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import threading
import traceback
import warnings
from collections.abc import Iterator
from concurrent.futures import Future

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from slurm_ft.train.patches.torch_internals import checkpoint_names, read_checkpoint_metadata
from slurm_ft.train.recovery.checkpoint_writer import DeferredWriter, ReplacingWriter
from slurm_ft.train.recovery.saver import NOT_FINITE
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.runtime.collectives import DistributedGroup
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.shards import State, parameters_of

_write_numbers = itertools.count()


class Checkpoints:
    """A checkpoint has the keys `model`, `optimizer`, `extra`, `torchft` and, except in early releases, `loop`."""

    def __init__(self, manager: Manager, state: ReplicatedState) -> None:
        self._manager = manager
        self._state = state
        self._background: threading.Thread | None = None

    def _contents(self) -> State:
        state = self._state
        model, optimizer = get_state_dict(state.model, state.optimizers)
        extra = state.extra_state()
        return {"model": model, "optimizer": optimizer, "extra": extra, "torchft": self._manager.state_dict()}

    def _contents_to_write(self) -> State:
        # Given no state and no gradients, get_state_dict() would step the optimizer, in the writing replica alone.
        unstepped = [optimizer for optimizer in self._state.optimizers if not optimizer.state]
        for optimizer in unstepped:
            optimizer.state[optimizer.param_groups[0]["params"][0]] = {}
        contents = self._contents()
        for optimizer in unstepped:
            optimizer.state.clear()
        loop = self._state.loop_state()
        # Each rank has current stream positions only for its own index.
        merged: State = {}
        for rank, data in enumerate(DistributedGroup(self._state.device()).gather(loop["data"])):
            merged |= {key: value for key, value in data.items() if key not in merged or key.endswith(f".{rank}")}
        stateless = len(unstepped) == len(self._state.optimizers)
        return contents | {"loop": json.dumps(loop | {"data": merged, "stateless": stateless})}

    def write(self, folder: str, blocking: bool, written: Future[bool]) -> None:
        if self._background is not None:
            self._background.join()  # at most one copy of the state is in memory
        remote = "://" in folder  # torch chooses the writer for a URL
        if not self._is_finite():
            print(f"slurm-ft: {folder} is not written: {NOT_FINITE}", file=sys.stderr)
            written.set_exception(FloatingPointError(NOT_FINITE))
        elif blocking or remote:
            storage = None if remote else ReplacingWriter(folder)
            dcp.save(self._contents_to_write(), checkpoint_id=folder, storage_writer=storage)
            written.set_result(True)
        else:
            writer = DeferredWriter(folder, str(next(_write_numbers)))
            dcp.save(self._contents_to_write(), storage_writer=writer)
            # Python waits for this thread before it exits.
            self._background = threading.Thread(target=_flush, args=(writer, written), name="checkpoint", daemon=False)
            self._background.start()

    def _is_finite(self) -> bool:
        """Returns whether the state is finite in all ranks of the replica. This is a collective."""
        state = self._state
        trained = [parameter for parameter in state.optimized() if parameter.requires_grad]
        averages = [part.state_dict() for part in state.extra.values() if isinstance(part, torch.nn.Module)]
        finite = all_finite([trained, [optimizer.state for optimizer in state.optimizers]])
        finite = finite and all_finite([list(state.model.buffers()), averages], allow_inf=True)
        return all(DistributedGroup(state.device()).gather(finite))

    def load(self, path: str) -> None:
        state = self._state
        stored = read_checkpoint_metadata(path).state_dict_metadata
        prefixes = {key.rsplit(".", depth)[0] for key in stored for depth in range(1, key.count("."))}
        with self._unfrozen(prefixes):
            # torch allocates the state to load into only for an optimizer that has neither state nor gradients.
            for own in state.optimizers:
                own.zero_grad(set_to_none=True)
                if not all(own.state.get(parameter) for parameter in parameters_of(own) if parameter.requires_grad):
                    own.state.clear()
            contents: State = self._contents() | ({"loop": ""} if "loop" in stored else {})
            optimizer = contents.pop("optimizer")
            planner = dcp.DefaultLoadPlanner()
            dcp.load(contents, checkpoint_id=path, planner=planner)
            if unread := sorted(key for key in stored if key.startswith("extra.") and key not in planner.state_dict):
                hint = "add each object to optimizer.extra, with all keys of its state, before optimizer.load()"
                warnings.warn(f"parts of {path} are not loaded ({', '.join(unread[:3])}): {hint}", stacklevel=3)
            # A parameter that never had a gradient has no state in the checkpoint, and must get none.
            moments = optimizer.get("state", {})
            expected = any(moments.values())
            moments |= {name: {} for name in moments if f"optimizer.state.{name}" not in prefixes}
            planner = dcp.DefaultLoadPlanner(allow_partial_load=True)
            dcp.load({"optimizer": optimizer}, checkpoint_id=path, planner=planner)
            set_state_dict(
                state.model, state.optimizers, model_state_dict=contents["model"], optim_state_dict=optimizer
            )
        for own in state.optimizers:
            for parameter in [parameter for parameter, values in own.state.items() if not values]:
                del own.state[parameter]
        loop = json.loads(contents.get("loop", "{}"))
        if expected and not any(moments.values()) and not loop.get("stateless"):
            warnings.warn(f"{path} has no optimizer state: the optimizer starts anew", stacklevel=3)
        state.load_extra_state(contents["extra"])
        self._manager.load_state_dict(contents["torchft"])
        state.load_loop_state(loop)

    @contextlib.contextmanager
    def _unfrozen(self, stored: set[str]) -> Iterator[None]:
        """Unfreezes the parameters with stored optimizer state, which torch would not load. The script may unfreeze
        them only once it sees the step."""
        model = self._state.model
        frozen = [
            parameter
            for name, parameter in model.named_parameters()
            if not parameter.requires_grad
            and any(f"optimizer.state.{key}" in stored for key in checkpoint_names(model, name))
        ]
        for parameter in frozen:
            parameter.requires_grad_(True)
        try:
            yield
        finally:
            for parameter in frozen:
                parameter.requires_grad_(False)


def _flush(writer: DeferredWriter, written: Future[bool]) -> None:
    try:
        writer.flush()
    except BaseException as failure:
        traceback.print_exc()
        written.set_exception(failure)
    else:
        written.set_result(True)
