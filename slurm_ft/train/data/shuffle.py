"""Draws the order of an epoch. Stored runs depend on it, so it must stay that of `torch.randperm`."""

from __future__ import annotations

import os

import torch

from slurm_ft.errors import UsageError
from slurm_ft.util.capacity import memory_ceiling
from slurm_ft.util.units import format_bytes

BYTES_PER_EXAMPLE = 8
UNCHECKED_BYTES = 2**24
"""A small dataset may begin an epoch in each step, which should not read the kernel's files."""
HINT = "use fewer examples, such as windows of tokens that do not overlap, or a GlobalBatchLoader with shuffle=False"


def permutation(examples: int, seed: int) -> torch.Tensor:
    """Returns the numbers below `examples` in the random order of `seed`.

    Raises:
        UsageError: They cannot fit in memory. The kernel would grant the memory, and kill a process later.
    """
    size = examples * BYTES_PER_EXAMPLE
    need = f"shuffling {examples:,} examples needs {format_bytes(size)} of memory in each rank"
    if size > UNCHECKED_BYTES:
        ranks_on_node = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
        room = memory_ceiling() // ranks_on_node
        if size > room:
            raise UsageError(f"{need}, but at most {format_bytes(room)} are left for each", HINT)
    try:
        order = torch.empty(examples, dtype=torch.long, device="cpu")
    except RuntimeError:
        raise UsageError(f"{need}, which is more than this process may allocate (see `ulimit -a`)", HINT) from None
    return torch.randperm(examples, generator=torch.Generator().manual_seed(seed), out=order, device="cpu")
