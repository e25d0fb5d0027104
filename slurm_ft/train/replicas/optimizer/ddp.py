"""Divides the gradients of DistributedDataParallel among its ranks, so that each crosses the network once."""

# No postponed annotations: DistributedDataParallel checks those of its communication hook.
import contextlib
import itertools
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from slurm_ft.train.replicas.collectives import buckets, flatten, unflatten_into
from slurm_ft.train.state.finite import extremes
from slurm_ft.train.state.shards import local_shard


class DataParallelRanks:
    """The DistributedDataParallel wrappers in a model that span several ranks.

    Attributes:
        own_extremes: In a replica of several nodes, the extremes of this rank's gradients before DDP averaged them.
            They show which node produced a NaN.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        wrappers = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
        self._wrappers = [wrapper for wrapper in wrappers if wrapper.process_group.size() > 1]
        self._owners = {
            parameter: wrapper
            for wrapper in self._wrappers
            for name, parameter in wrapper.module.named_parameters()
            if name not in wrapper.parameters_to_ignore and not isinstance(parameter, DTensor)
        }
        self.own_extremes: dict[tuple[int, int], torch.Tensor] = {}
        for wrapper in self._wrappers:
            wrapper.register_forward_pre_hook(_note_skipped_sync)

    def __contains__(self, parameter: torch.Tensor) -> bool:
        return parameter in self._owners

    def span_replica(self, parameters: Sequence[torch.Tensor]) -> bool:
        """Returns whether DDP or FSDP spreads each of these over all ranks, which then run the same backward pass.

        The stages of a pipeline do not: if one waited for the quorum in its pass, the others could not request it.
        """

        def ranks(parameter: torch.Tensor) -> int:
            if parameter in self:
                return int(self._owners[parameter].process_group.size())
            return parameter.device_mesh.size() if isinstance(parameter, DTensor) else 1

        return all(ranks(parameter) == dist.get_world_size() for parameter in parameters if parameter.requires_grad)

    def share(self, parameter: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the part of a parameter's gradient `tensor` that this rank reduces across replicas."""
        flat = local_shard(tensor).reshape(-1)
        if parameter not in self:
            return flat
        group = self._owners[parameter].process_group
        size = -(-flat.numel() // group.size())  # rounded up
        part = flat[group.rank() * size :][:size]
        return part if part.numel() == size else torch.nn.functional.pad(part, (0, size - part.numel()))

    def gather(self, shares: dict[torch.Tensor, torch.Tensor]) -> Iterator[dict[torch.Tensor, torch.Tensor]]:
        """Yields the whole flat gradients by parameter, in batches, given this rank's shares. This is a collective."""
        yield {parameter: share for parameter, share in shares.items() if parameter not in self}
        for wrapper in self._wrappers:
            group = wrapper.process_group
            parameters = [parameter for parameter in shares if self._owners.get(parameter) is wrapper]
            for bucket in buckets(parameters):
                batch = [parameters[index] for index in bucket]
                parts = [shares[parameter] for parameter in batch]
                own = flatten(parts) if len(parts) > 1 else parts[0]
                whole = own.new_empty(group.size(), own.numel())
                dist.all_gather(list(whole), own, group=group)
                columns = whole.split([len(part) for part in parts], dim=1)
                yield {each: rows.reshape(-1)[: each.numel()] for each, rows in zip(batch, columns, strict=True)}

    def broadcast_buffers(self, buffers: Sequence[torch.Tensor]) -> None:
        """Gives these buffers the values of rank 0 now, as DDP would in the next forward pass."""
        for wrapper in self._wrappers:
            synchronized = set(wrapper.modules_buffers if wrapper.broadcast_buffers else ())
            tensors = [buffer for buffer in buffers if buffer in synchronized]
            for bucket in buckets(tensors):
                parts = [tensors[index].detach() for index in bucket]
                flat = flatten(parts)
                dist.broadcast(flat, group=wrapper.process_group, group_src=0)
                unflatten_into(flat, parts)

    def average_skipped(self) -> None:
        """Averages the gradients of each wrapper whose last training pass was under `no_sync`. This is a collective.

        A part that DDP has averaged before is equal in all ranks, and so stays as it is.
        """
        for wrapper in self._wrappers:
            # A direct call of `forward` runs no hook. DDP's own flag is also cleared by a pass without gradients.
            has_skipped = getattr(wrapper, "slurm_ft_skips_sync", not wrapper.require_forward_param_sync)
            if not has_skipped:
                continue
            parameters = [each for each, owner in self._owners.items() if owner is wrapper and each.requires_grad]
            if any(parameter.grad is not None for parameter in parameters):
                _average(parameters, wrapper.process_group)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for wrapper in self._wrappers:
                if not wrapper.static_graph:  # its first backward pass must reduce
                    stack.enter_context(wrapper.no_sync())
            yield

    def on_averaged(self, callback: Callable[[torch.Tensor, torch.Tensor], None]) -> None:
        """Calls `callback(parameter, gradient)` during the backward pass, as soon as DDP has averaged a gradient."""
        several_nodes = os.environ.get("WORLD_SIZE") != os.environ.get("LOCAL_WORLD_SIZE")
        own_extremes = self.own_extremes

        def average(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
            number, group = state
            flat = bucket.buffer()
            parameters = bucket.parameters()
            gradients = bucket.gradients()
            if several_nodes:
                own_extremes[number, bucket.index()] = extremes(flat)

            def done(future: torch.futures.Future[Any]) -> torch.Tensor:
                future.value()
                for parameter, gradient in zip(parameters, gradients, strict=True):
                    if parameter.is_contiguous(memory_format=torch.channels_last):  # the bucket has that layout too
                        gradient = gradient.as_strided(parameter.shape, parameter.stride())
                    callback(parameter, gradient)
                return flat

            flat.mul_(1 / group.size())  # rounds as DDP does without a hook
            return dist.all_reduce(flat, group=group, async_op=True).get_future().then(done)

        for number, wrapper in enumerate(self._wrappers):
            with contextlib.suppress(RuntimeError):  # the script has a hook of its own, so nothing overlaps
                wrapper.register_comm_hook((number, wrapper.process_group), average)


def _note_skipped_sync(wrapper: DistributedDataParallel, inputs: Any) -> None:
    """Records whether a training pass runs under `no_sync`.

    It keeps that in the wrapper, so that the model can still be compiled, copied and pickled.
    """
    if torch.is_grad_enabled():
        wrapper.slurm_ft_skips_sync = not wrapper.require_backward_grad_sync


def _average(parameters: Sequence[torch.Tensor], group: dist.ProcessGroup) -> None:
    """Averages the gradients over `group`. As with DDP, a parameter gets a gradient if any rank has one for it."""
    users = torch.tensor([float(each.grad is not None) for each in parameters], device=parameters[0].device)
    dist.all_reduce(users, group=group)
    gradients = []
    for parameter in itertools.compress(parameters, users.tolist()):
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
        gradients.append(parameter.grad)
    for bucket in buckets(gradients):
        parts = [gradients[index] for index in bucket]
        flat = flatten(parts).mul_(1 / group.size())
        dist.all_reduce(flat, group=group)
        unflatten_into(flat, parts)
