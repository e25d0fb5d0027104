"""All-reduces many tensors across replicas in few collectives."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch

from slurm_ft.train.ft import Manager

BUCKET_BYTES = 32 << 20
"""Small gradients share one all-reduce up to this size, because each all-reduce costs a round trip."""


def all_reduce(manager: Manager, tensors: Iterable[torch.Tensor], operation: Any) -> None:
    """All-reduces tensors across replicas, in place. A failure does not raise; it makes the next commit vote fail."""
    pending = []
    for bucket in buckets(tensors):
        flat = bucket[0].contiguous() if len(bucket) == 1 else torch.cat([tensor.reshape(-1) for tensor in bucket])
        pending.append((bucket, flat, manager.allreduce(flat, reduce_op=operation)))
    for bucket, flat, work in pending:
        work.wait()
        if flat is not bucket[0]:
            for tensor, segment in zip(bucket, flat.view(-1).split([t.numel() for t in bucket]), strict=True):
                tensor.copy_(segment.view(tensor.shape))


def buckets(tensors: Iterable[torch.Tensor], limit: int = BUCKET_BYTES) -> Iterator[list[torch.Tensor]]:
    """Groups tensors of equal dtype into buckets of up to `limit` bytes, deterministically. Skips empty shards."""
    open_buckets: dict[torch.dtype, list[torch.Tensor]] = {}
    for tensor in filter(torch.numel, tensors):
        bucket = open_buckets.setdefault(tensor.dtype, [])
        if bucket and sum(part.nbytes for part in bucket) + tensor.nbytes > limit:
            yield bucket
            bucket = open_buckets[tensor.dtype] = []
        bucket.append(tensor)
    yield from open_buckets.values()
