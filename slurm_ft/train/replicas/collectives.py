"""Collectives between the same rank of all replicas in a quorum.

runtime/communication/collectives.py has the collectives within a replica.

A collective across replicas never raises. Its failure makes the next commit vote fail, and its result is garbage.
torchft guards only the all-reduce in that way, so gathers and broadcasts are sums to which the others add zeros.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist

from slurm_ft.train import signing
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.runtime.communication.collectives import ReplicaGroup

BUCKET_BYTES = 32 << 20
"""Small tensors share one collective up to this size, because each collective costs a round trip."""
POSITION = "data position"
"""The name under which a member signs its part of a gather."""
INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32}


def buckets(tensors: Sequence[torch.Tensor], limit: int = BUCKET_BYTES) -> Iterator[list[int]]:
    """Groups the indices of tensors with equal dtype into buckets of up to `limit` bytes. Skips empty shards."""
    filling: dict[torch.dtype, tuple[list[int], int]] = {}
    for index, tensor in enumerate(tensors):
        if not tensor.numel():
            continue
        bucket, size = filling.get(tensor.dtype, ([], 0))
        if bucket and size + tensor.nbytes > limit:
            yield bucket
            bucket = []
            size = 0
        bucket.append(index)
        filling[tensor.dtype] = bucket, size + tensor.nbytes
    yield from (bucket for bucket, _ in filling.values())


def flatten(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Copies the tensors into one flat tensor."""
    return torch.cat([tensor.reshape(-1) for tensor in tensors])


def unflatten(flat: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns views of `flat` with the shapes of the tensors `like`."""
    parts = flat.split([tensor.numel() for tensor in like])
    return [part.view(tensor.shape) for part, tensor in zip(parts, like, strict=True)]


def unflatten_into(flat: torch.Tensor, tensors: Sequence[torch.Tensor]) -> None:
    """Copies the values of `flat` back into the tensors."""
    for tensor, values in zip(tensors, unflatten(flat, tensors), strict=True):
        tensor.detach().copy_(values)


def checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the sum of a tensor's bit patterns, on its device. Unlike a sum of floats, it is exact."""
    words = tensor.contiguous().view(-1).view(INTEGERS.get(tensor.element_size(), torch.int32))
    sums = [part.sum() for part in words.split(BUCKET_BYTES // 4)]  # in parts, because sum() copies to int64
    if len(sums) == 1:
        return sums[0]
    return torch.stack(sums).sum()


def has_failed(manager: Manager) -> bool:
    """Returns whether the current sync step has failed in this rank."""
    return manager.errored() is not None or ManagerView(manager).process_group.errored() is not None


def failed_in_any_rank(manager: Manager, ranks: ReplicaGroup) -> bool:
    """Returns whether the current sync step has failed in any rank of this replica, and then fails it in all."""
    failed = ranks.any(has_failed(manager))
    if failed and manager.errored() is None:  # the peers of this rank must not wait for its next collective
        manager.report_error(RuntimeError("a rank of this replica has lost a peer"))
    return failed


def sum_across(manager: Manager, tensor: torch.Tensor) -> torch.Tensor:
    """Sums a tensor across replicas in place. A replica that this quorum heals adds zeros."""
    manager.allreduce(tensor, reduce_op=dist.ReduceOp.SUM).wait()
    return tensor


def gather_bytes(manager: Manager, own: bytes, index: int, sizes: Sequence[int], device: torch.device) -> list[bytes]:
    """Returns parts of the given `sizes`, which must be equal in all members. This one supplies the part `index`.

    The parts hold pickled positions of loaders. Unless all are signed, the sync step fails, and none is returned.
    """
    signed_sizes = [size + signing.SIGNATURE_BYTES if size else 0 for size in sizes]
    joined = torch.zeros(sum(signed_sizes), dtype=torch.uint8)
    if signed_sizes[index]:
        signed = bytearray(signing.sign(POSITION, own))
        own_part = joined.split(signed_sizes)[index]
        own_part.copy_(torch.frombuffer(signed, dtype=torch.uint8))
    joined = sum_across(manager, joined.to(device)).cpu()
    return verified(manager, [part.numpy().tobytes() for part in joined.split(signed_sizes)])


def verified(manager: Manager, parts: Sequence[bytes]) -> list[bytes]:
    """Returns the contents of signed or empty parts. If one is neither, the sync step fails, and none is returned."""
    try:
        return [signing.verify(POSITION, part) if part else b"" for part in parts]
    except signing.NotSigned as error:
        if not has_failed(manager):  # otherwise this is the garbage of a failed collective
            manager.report_error(error)
        return []


def broadcast_across(
    manager: Manager, tensors: Sequence[torch.Tensor], source: bool, device: torch.device
) -> list[torch.Tensor]:
    """Returns exact copies of the tensors of the one replica in which `source` is set."""
    copies = list(tensors)
    for bucket in buckets(tensors):
        parts = [tensors[index].to(device) for index in bucket]
        flat = flatten(parts)
        if not source:
            flat.zero_()
        sum_across(manager, flat.view(torch.uint8))
        for index, copy in zip(bucket, unflatten(flat, parts), strict=True):
            copies[index] = copy.to(tensors[index].device)
    return copies
