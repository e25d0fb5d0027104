"""An optimizer wrapper that makes all replicas train one model, with DDP or FSDP inside each replica.

    from slurm_ft.train import ReplicatedOptimizer, StepSampler

    model = DistributedDataParallel(model)                 # or fully_shard(model)
    optimizer = ReplicatedOptimizer(model, torch.optim.AdamW(model.parameters()))
    loader = DataLoader(data, batch_sampler=StepSampler(data, 32, optimizer))

The training loop stays unchanged. In `optimizer.step()`, each rank joins a quorum, averages its gradients with the same
rank of the other replicas, and votes, so that either all ranks of a replica apply the step or none does. A replica that
is behind receives a peer's state, including the step that determines its data position. The quorum does not overlap
with computation, so a peer never reads state that a forward pass is writing.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
import traceback
from collections.abc import Mapping
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
import torchft
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train import survivors
from slurm_ft.train.address import own_address
from slurm_ft.train.bucketing import all_reduce
from slurm_ft.train.checkpoint_writer import DeferredWriter, ReplacingWriter
from slurm_ft.train.finite import all_finite
from slurm_ft.train.ft import Manager
from slurm_ft.train.pending_checkpoint import absolute
from slurm_ft.train.progress import report_phase
from slurm_ft.train.saver import NOT_FINITE, local_saver
from slurm_ft.train.shards import (
    State,
    Stateful,
    load_model_state,
    load_optimizer_state,
    local_shard,
    model_state,
    optimizer_state,
    parameters_of,
)
from slurm_ft.train.transport.peer import PeerTransport

GROUPS = {"cpu": torchft.ProcessGroupGloo, "cuda": torchft.ProcessGroupNCCL, "xpu": torchft.ProcessGroupXCCL}
"""The process group class that connects the replicas, by device type."""

_write_numbers = itertools.count()


class ReplicatedOptimizer(torchft.Optimizer):  # type: ignore[misc]
    """Wraps an optimizer so that all replicas step together, with averaged gradients.

    Args:
        model: The model, already on its device and wrapped in DDP or FSDP.
        optimizer: An optimizer over the model's parameters.
        extra: Other training state by name, such as a scheduler: objects with `state_dict` and `load_state_dict`.
        manager: A torchft Manager. By default, one is created from the rank's environment variables.

    Raises:
        UsageError: The replica has several ranks but the model uses neither DDP nor FSDP, or there is no Lighthouse.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        extra: Mapping[str, Stateful] | None = None,
        manager: Manager | None = None,
    ) -> None:
        _check_data_parallel(model)
        super().__init__(manager or make_manager(parameters_of(optimizer)[0].device.type), optimizer)
        self.model, self.extra = model, dict(extra or {})
        self._averaged = False
        self._initial_weights: State = {}  # the common initial weights, until the first vote
        self.manager.register_state_dict_fn("replicated", self._load_peer_state, self._peer_state)
        self._in_quorum = False  # whether this process has ever joined a quorum
        self._background: threading.Thread | None = None

    def __getattr__(self, name: str) -> Any:
        """Forwards to the wrapped optimizer, for torch's schedulers and hooks."""
        if name == "optim":  # not set yet; avoid infinite recursion
            raise AttributeError(name)
        return getattr(self.optim, name)

    def current_step(self) -> int:
        """Returns the number of committed training steps. Base the loop counter and the data position on it."""
        return int(self.manager.current_step())

    # -- training step

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Resets the gradients, like `torch.optim.Optimizer.zero_grad`."""
        self.optim.zero_grad(set_to_none)

    def step(self, closure: None = None) -> bool:
        """Averages the gradients across replicas, and applies them if the step commits.

        Args:
            closure: Must be None.

        Returns:
            Whether the step was applied. After False, as when a replica was lost, continue with the next batch.

        Raises:
            UsageError: A closure was passed.
        """
        if closure is not None:
            raise UsageError("ReplicatedOptimizer does not support closures: call step() without one")
        if not self._averaged:
            self.average_gradients()
        committed = self._vote()
        if committed:
            self.optim.step()
        return committed

    def _vote(self) -> bool:
        self._averaged = False
        committed = bool(self.manager.should_commit())
        if committed and self._initial_weights:
            load_model_state(self.model, self._initial_weights)
        self._initial_weights = {}
        return committed

    def average_gradients(self) -> None:
        """Averages the gradients across replicas ahead of `step`. Call it before gradient clipping, for example."""
        # A GradScaler skipped step(), as it did in all replicas since their averages are equal.
        if self._averaged:
            self._vote()
        self.manager.start_quorum()
        self.manager.wait_quorum()
        self._in_quorum = True
        parameters = [parameter for parameter in parameters_of(self.optim) if parameter.requires_grad]
        unused = [parameter.grad is None for parameter in parameters]
        for parameter in parameters:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        gradients = [local_shard(parameter.grad) for parameter in parameters]
        if self.current_step() == 0:
            self._broadcast_initial_weights(gradients)
        used = torch.tensor([float(not none) for none in unused], device=gradients[0].device)
        all_reduce(self.manager, [*gradients, used], torch.distributed.ReduceOp.AVG)
        if any(unused):
            for parameter, share in zip(parameters, used.tolist(), strict=True):
                if not share:  # unused in every replica, so the optimizer must skip it
                    parameter.grad = None
        self._averaged = True

    def _broadcast_initial_weights(self, gradients: list[torch.Tensor]) -> None:
        """Fetches the first replica's weights, which the first commit applies.

        torchft's `init_sync` gives rank i the weights of replica i, so the ranks of one replica would start with
        different models.
        """
        own = model_state(self.model)
        first = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in own.items()}
        if self.manager.participating_rank() != 0:
            for tensor in first.values():
                tensor.zero_()
        flat = [tensor.view(-1).view(torch.uint8) for tensor in first.values()]
        all_reduce(self.manager, flat, torch.distributed.ReduceOp.SUM)
        if not all(torch.equal(own[name], first[name]) for name, _ in self.model.named_parameters()):
            for gradient in gradients:  # they belong to the weights that are being replaced
                gradient.zero_()
        self._initial_weights = first

    # -- the state, for peers and on disk

    def _peer_state(self) -> State:
        return {
            "model": model_state(self.model),
            "optimizer": optimizer_state(self.optim),
            "extra": {name: part.state_dict() for name, part in self.extra.items()},
        }

    def _load_peer_state(self, state: State) -> None:
        load_model_state(self.model, state["model"])
        load_optimizer_state(self.optim, state["optimizer"])
        for name, part in self.extra.items():
            part.load_state_dict(state["extra"][name])

    def _checkpoint_state(self) -> State:
        """Returns the training state in the form that torch.distributed.checkpoint takes."""
        model, optimizer = get_state_dict(self.model, self.optim)
        extra = {name: part.state_dict() for name, part in self.extra.items()}
        return {"model": model, "optimizer": optimizer, "extra": extra, "torchft": self.manager.state_dict()}

    def save(self, path: str | os.PathLike[str], *, blocking: bool = True, final: bool = False) -> str:
        """Writes a checkpoint with torch.distributed.checkpoint.

        Call it in all ranks, between two training steps. Only one replica writes, since all are equal. A state with NaN
        or infinity is not written, and is reported as a failed checkpoint.

        Args:
            path: The checkpoint's directory or URL.
            blocking: If False, returns once the state is copied to CPU memory, and writes it in the background.
            final: Whether the checkpoint is the final result of the training.

        Returns:
            The absolute path of the checkpoint.
        """
        folder, written = absolute(os.fspath(path)), Future[bool]()
        if not self._is_writer(final):
            written.set_result(False)
        if saver := local_saver():
            saver.track(self.current_step(), folder, written, final)
        if written.done():
            return folder
        report_phase("checkpoint")
        try:
            self._write(folder, blocking, written)
        except BaseException as failure:
            written.set_exception(failure)
            raise
        report_phase("train")
        return folder

    def _is_writer(self, final: bool) -> bool:
        if final and not self._in_quorum:  # resumed at the last step, so no quorum has chosen one
            return int(os.environ.get(env.REPLICA_GROUP_ID, "0")) == 0
        return bool(self.manager.participating_rank() == 0 and self.current_step() > 0)

    def _write(self, folder: str, blocking: bool, written: Future[bool]) -> None:
        if self._background is not None:
            self._background.join()  # at most one copy of the state is in memory
        remote = "://" in folder  # torch chooses the writer for a URL
        if not self._is_finite():
            print(f"slurm-ft: {folder} is not written: {NOT_FINITE}", file=sys.stderr)
            written.set_exception(FloatingPointError(NOT_FINITE))
        elif blocking or remote:
            storage = None if remote else ReplacingWriter(folder)
            dcp.save(self._checkpoint_state(), checkpoint_id=folder, storage_writer=storage)
            written.set_result(True)
        else:
            writer = DeferredWriter(folder, str(next(_write_numbers)))
            dcp.save(self._checkpoint_state(), storage_writer=writer)
            # Python waits for this thread before it exits.
            self._background = threading.Thread(target=_flush, args=(writer, written), name="checkpoint", daemon=False)
            self._background.start()

    def _is_finite(self) -> bool:
        """Returns whether the state is finite in all ranks of the replica. This is a collective."""
        trained = [parameter for parameter in parameters_of(self.optim) if parameter.requires_grad]
        finite = all_finite([trained, self.optim.state]) and all_finite(list(self.model.buffers()), allow_inf=True)
        if not torch.distributed.is_initialized():
            return finite
        results = [finite] * torch.distributed.get_world_size()
        torch.distributed.all_gather_object(results, finite)
        return all(results)

    def load(self, path: str | os.PathLike[str]) -> None:
        """Resumes from a checkpoint. Call it in all ranks, before the first training step.

        Args:
            path: A checkpoint that `save` has written, possibly with another number of ranks.
        """
        state = self._checkpoint_state()
        optimizer = {"optimizer": state.pop("optimizer")}
        dcp.load(state, checkpoint_id=path)
        # A parameter that never had a gradient has no optimizer state in the checkpoint.
        dcp.load(optimizer, checkpoint_id=path, planner=dcp.DefaultLoadPlanner(allow_partial_load=True))
        set_state_dict(self.model, self.optim, model_state_dict=state["model"], optim_state_dict=optimizer["optimizer"])
        for name, part in self.extra.items():
            part.load_state_dict(state["extra"][name])
        self.manager.load_state_dict(state["torchft"])


def _flush(writer: DeferredWriter, written: Future[bool]) -> None:
    try:
        writer.flush()
    except BaseException as failure:
        traceback.print_exc()
        written.set_exception(failure)
    else:
        written.set_result(True)


def _check_data_parallel(model: torch.nn.Module, environ: Mapping[str, str] = os.environ) -> None:
    """Raises UsageError if this replica has several ranks and the model uses neither DDP nor FSDP."""
    ranks = int(environ.get("WORLD_SIZE", "1"))
    wrapped = any(isinstance(part, (DistributedDataParallel, FullyShardedDataParallel)) for part in model.modules())
    if ranks > 1 and not wrapped and not any(isinstance(parameter, DTensor) for parameter in model.parameters()):
        raise UsageError(
            f"the {ranks} ranks of this replica do not share gradients, so each would train its own model: "
            "add `model = torch.nn.parallel.DistributedDataParallel(model)` before creating the optimizer"
        )


def make_manager(device: str, environ: Mapping[str, str] = os.environ) -> Manager:
    """Creates a Manager for the device type `device` from the rank's environment variables."""
    if not environ.get(env.LIGHTHOUSE):
        raise UsageError(
            "there is no Lighthouse (TORCHFT_LIGHTHOUSE is unset): start the script with slurm-ft "
            "(on one machine: slurm-ft submit --cluster local --replicas 2 -- python train.py)"
        )
    address = own_address(environ)
    limit = timedelta(seconds=survivors.default_timeouts(environ).get("timeout", 60.0))
    return Manager(
        pg=GROUPS[device](),
        min_replica_size=int(environ.get(env.MIN_REPLICAS) or 1),
        load_state_dict=None,
        state_dict=None,
        init_sync=False,  # see _broadcast_initial_weights
        hostname=address,
        replica_id=f"replica_{environ.get(env.REPLICA_GROUP_ID, '0')}",
        checkpoint_transport=PeerTransport(limit, host=address),
    )
