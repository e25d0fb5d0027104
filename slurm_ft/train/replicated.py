"""All ranks of all replicas train one model, whatever joins the ranks within a replica (DDP, FSDP):

    from slurm_ft.train import ReplicatedOptimizer, StepSampler

    model = DistributedDataParallel(model)                 # or fully_shard(model)
    optimizer = ReplicatedOptimizer(model, torch.optim.AdamW(model.parameters()))
    loader = DataLoader(data, batch_sampler=StepSampler(data, 32, optimizer))

All else happens in `optimizer.step()`, so a loop is written as without replicas. There the ranks draw a quorum,
average their gradients with those of the same rank in the other replicas, and vote: either all ranks of a replica
make the step or none does. One that has fallen behind has its peers' state after it, and with its step its place in
the data. Nothing runs beside the quorum, so a peer never reads a state that a forward pass is writing.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sized
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, Protocol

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
from slurm_ft.train.checkpoint_writer import DeferredWriter, ReplacingWriter
from slurm_ft.train.finite import all_finite
from slurm_ft.train.ft import Manager, PeerTransport, own_address
from slurm_ft.train.kept.state import (
    Part,
    State,
    load_model_state,
    load_optimizer_state,
    model_state,
    optimizer_state,
    own_shard,
    parameters_of,
)
from slurm_ft.train.progress import report_phase
from slurm_ft.train.saver import NOT_FINITE, absolute, local_saver

BUNDLE_BYTES = 32 << 20
"""Small gradients are averaged together up to this size: each reduction costs a round trip."""

GROUPS = {"cpu": torchft.ProcessGroupGloo, "cuda": torchft.ProcessGroupNCCL, "xpu": torchft.ProcessGroupXCCL}
"""What joins the replicas, by the device of the parameters."""

_write_numbers = itertools.count()


class ReplicatedOptimizer(torchft.Optimizer):  # type: ignore[misc]
    """An optimizer whose steps all replicas make together.

    model       as it is called in the training: wrapped already, and on its device
    optimizer   over its parameters
    extra       more that belongs to the training's state, by name: whatever has `state_dict` and `load_state_dict`
    manager     a torchft Manager of your own; by itself one is made from what the rank finds in its environment

    Raises UsageError when nothing joins the ranks of a replica, or when there is no Lighthouse.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        extra: Mapping[str, Part] | None = None,
        manager: Manager | None = None,
    ) -> None:
        check_joined(model)
        super().__init__(manager or make_manager(parameters_of(optimizer)[0].device.type), optimizer)
        self.model, self.extra = model, dict(extra or {})
        self._averaged = False
        self._first: State = {}  # the weights that all begin with, while the first step is under way
        self.manager.register_state_dict_fn("replicated", self._load_peer_state, self._peer_state)
        self._in_quorum = False  # whether this process has ever met its peers
        self._background: threading.Thread | None = None

    def __getattr__(self, name: str) -> Any:
        """What torch's schedules and hooks look for in an optimizer is that of the one within."""
        if name == "optim":  # before there is one
            raise AttributeError(name)
        return getattr(self.optim, name)

    def current_step(self) -> int:
        """How many steps the replicas have made together. Have the loop and the place in the data follow it."""
        return int(self.manager.current_step())

    # -- a step

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.optim.zero_grad(set_to_none)

    def step(self, closure: None = None) -> bool:
        """Make a step with the average of all replicas' gradients. False when it was not made: a replica was lost in
        the middle of it, say. The next call is then another try, with the next gradients."""
        if closure is not None:
            raise UsageError("a closure cannot be called again in all replicas: call step() without one")
        if not self._averaged:
            self.average_gradients()
        committed = self._vote()
        if committed:
            self.optim.step()
        return committed

    def _vote(self) -> bool:
        self._averaged = False
        committed = bool(self.manager.should_commit())
        if committed and self._first:
            load_model_state(self.model, self._first)
        self._first = {}
        return committed

    def average_gradients(self) -> None:
        """What `step` does first. Call it before whatever needs the gradient of all replicas, such as clipping."""
        if self._averaged:  # no step came: a GradScaler has left it out, in all replicas, as their averages are equal
            self._vote()
        self.manager.start_quorum()
        self.manager.wait_quorum()
        self._in_quorum = True
        parameters = [parameter for parameter in parameters_of(self.optim) if parameter.requires_grad]
        unused = [parameter.grad is None for parameter in parameters]
        for parameter in parameters:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        gradients = [own_shard(parameter.grad) for parameter in parameters]
        if self.current_step() == 0:
            self._begin_alike(gradients)
        used = torch.tensor([float(not none) for none in unused], device=gradients[0].device)
        reduce(self.manager, [*gradients, used], torch.distributed.ReduceOp.AVG)
        if any(unused):
            for parameter, share in zip(parameters, used.tolist(), strict=True):
                if not share:  # in no replica: the optimizer is to leave it alone
                    parameter.grad = None
        self._averaged = True

    def _begin_alike(self, gradients: list[torch.Tensor]) -> None:
        """Get the weights of the first replica, for the first step. torchft's own way (`init_sync`) gives rank i those
        of replica i: each rank of a replica would begin with another model."""
        own = model_state(self.model)
        first = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in own.items()}
        if self.manager.participating_rank() != 0:
            for tensor in first.values():
                tensor.zero_()
        whole = [tensor.view(-1).view(torch.uint8) for tensor in first.values()]
        reduce(self.manager, whole, torch.distributed.ReduceOp.SUM)
        if not all(torch.equal(own[name], first[name]) for name, _ in self.model.named_parameters()):
            for gradient in gradients:  # of weights that are given up
                gradient.zero_()
        self._first = first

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

    def _whole_state(self) -> State:
        """As torch.distributed.checkpoint takes it."""
        model, optimizer = get_state_dict(self.model, self.optim)
        extra = {name: part.state_dict() for name, part in self.extra.items()}
        return {"model": model, "optimizer": optimizer, "extra": extra, "torchft": self.manager.state_dict()}

    def save(self, path: str | os.PathLike[str], *, blocking: bool = True, final: bool = False) -> str:
        """Writes a checkpoint with torch.distributed.checkpoint, and returns its absolute path.

        Call it in all ranks, between two steps. One replica writes, as all are equal. A state that is not finite is
        reported as a failed checkpoint and not written.

        blocking    with False, returns once the state is copied to CPU memory, and writes it in the background
        final       the checkpoint is the result of the training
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
            dcp.save(self._whole_state(), checkpoint_id=folder, storage_writer=storage)
            written.set_result(True)
        else:
            writer = DeferredWriter(folder, str(next(_write_numbers)))
            dcp.save(self._whole_state(), storage_writer=writer)
            # Python waits for this thread before it exits.
            self._background = threading.Thread(target=_flush, args=(writer, written), name="checkpoint", daemon=False)
            self._background.start()

    def _is_finite(self) -> bool:
        """Returns the same answer in all ranks of the replica."""
        trained = [parameter for parameter in parameters_of(self.optim) if parameter.requires_grad]
        finite = all_finite([trained, self.optim.state]) and all_finite(list(self.model.buffers()), allow_inf=True)
        if not torch.distributed.is_initialized():
            return finite
        answers = [finite] * torch.distributed.get_world_size()
        torch.distributed.all_gather_object(answers, finite)
        return all(answers)

    def load(self, path: str | os.PathLike[str]) -> None:
        """Go on from a checkpoint that `save` has written, also with another number of ranks. Before the first step."""
        state = self._whole_state()
        optimizer = {"optimizer": state.pop("optimizer")}
        dcp.load(state, checkpoint_id=path)
        # A parameter that was in no gradient has no state there.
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


def check_joined(model: torch.nn.Module, environ: Mapping[str, str] = os.environ) -> None:
    """Raises UsageError when this replica has several ranks and each would train a model of its own."""
    ranks = int(environ.get("WORLD_SIZE", "1"))
    joined = any(isinstance(part, (DistributedDataParallel, FullyShardedDataParallel)) for part in model.modules())
    if ranks > 1 and not joined and not any(isinstance(parameter, DTensor) for parameter in model.parameters()):
        raise UsageError(
            f"nothing joins the {ranks} ranks of this replica, and each would train a model of its own: "
            "write `model = torch.nn.parallel.DistributedDataParallel(model)` before the optimizer is made"
        )


def make_manager(device: str, environ: Mapping[str, str] = os.environ) -> Manager:
    """A Manager for parameters on this kind of device, from what slurm-ft tells a rank."""
    if not environ.get(env.LIGHTHOUSE):
        raise UsageError(
            "there is no Lighthouse, through which replicas find each other: start the script with slurm-ft "
            "(on one machine: slurm-ft submit --cluster local --replicas 2 -- python train.py)"
        )
    address = own_address(environ)
    limit = timedelta(seconds=survivors.defaults(environ).get("timeout", 60.0))
    return Manager(
        pg=GROUPS[device](),
        min_replica_size=int(environ.get(env.MIN_REPLICAS) or 1),
        load_state_dict=None,
        state_dict=None,
        init_sync=False,  # see _begin_alike
        hostname=address,
        replica_id=f"replica_{environ.get(env.REPLICA_GROUP_ID, '0')}",
        checkpoint_transport=PeerTransport(limit, host=address),
    )


def reduce(manager: Manager, tensors: Iterable[torch.Tensor], operation: Any) -> None:
    """Reduce tensors over the replicas, in place. A failure is the Manager's to know: it commits nothing then."""
    pending = []
    for bundle in bundles(tensors):
        whole = bundle[0].contiguous() if len(bundle) == 1 else torch.cat([tensor.reshape(-1) for tensor in bundle])
        pending.append((bundle, whole, manager.allreduce(whole, reduce_op=operation)))
    for bundle, whole, work in pending:
        work.wait()
        if whole is not bundle[0]:
            for tensor, piece in zip(bundle, whole.view(-1).split([t.numel() for t in bundle]), strict=True):
                tensor.copy_(piece.view(tensor.shape))


def bundles(tensors: Iterable[torch.Tensor], limit: int = BUNDLE_BYTES) -> Iterator[list[torch.Tensor]]:
    """Tensors of one type together as long as they are small, without empty shards. All replicas do it alike."""
    begun: dict[torch.dtype, list[torch.Tensor]] = {}
    for tensor in filter(torch.numel, tensors):
        bundle = begun.setdefault(tensor.dtype, [])
        if bundle and sum(part.nbytes for part in bundle) + tensor.nbytes > limit:
            yield bundle
            bundle = begun[tensor.dtype] = []
        bundle.append(tensor)
    yield from begun.values()


class Stepping(Protocol):
    """A ReplicatedOptimizer, or a torchft Manager."""

    def current_step(self) -> int: ...


class StepSampler(torch.utils.data.Sampler[list[int]]):  # type: ignore[misc]
    """Batches without end: each epoch in a new order, a share of its own for each rank of all replicas.

    data        the data set, for its length
    batch_size  examples for one rank and step
    optimizer   whose `current_step()` they follow. The batch of a step that was not made is left out

    Raises UsageError when an epoch has less than one batch for each rank.
    """

    def __init__(
        self,
        data: Sized,
        batch_size: int,
        optimizer: Stepping,
        seed: int = 0,
        environ: Mapping[str, str] = os.environ,
    ) -> None:
        self._examples, self._batch_size, self._optimizer, self._seed = len(data), batch_size, optimizer, seed
        ranks = int(environ.get("WORLD_SIZE", "1"))
        self._place = int(environ.get(env.REPLICA_GROUP_ID, "0")) * ranks + int(environ.get("RANK", "0"))
        self._places = int(environ.get(env.NUM_REPLICA_GROUPS, "1")) * ranks
        self._steps = self._examples // (batch_size * self._places)
        if not self._steps:
            needed = f"{self._places} ranks with batches of {batch_size} need {batch_size * self._places}"
            raise UsageError(f"{self._examples} examples are too few for a step: {needed}")
        self._epoch, self._order = -1, torch.empty(0, dtype=torch.long)

    def __iter__(self) -> Iterator[list[int]]:
        step = self._optimizer.current_step()
        while True:
            yield self.batch(step)
            # With worker processes a loader asks ahead; when this rank was healed, it is behind and catches up.
            step = max(step + 1, self._optimizer.current_step())

    def batch(self, step: int) -> list[int]:
        """The examples of this rank for a step."""
        epoch, number = divmod(step, self._steps)
        if epoch != self._epoch:
            generator = torch.Generator().manual_seed(self._seed + epoch)
            self._epoch, self._order = epoch, torch.randperm(self._examples, generator=generator)
        first = (number * self._places + self._place) * self._batch_size
        batch: list[int] = self._order[first : first + self._batch_size].tolist()
        return batch
