"""Fingerprints of weights and optimizer state, which show whether a resume has loaded what was saved.

A tensor's fingerprint is the mean bit pattern of its nonzero elements, after rounding to a 16-bit float. It is kept as
two integers, a sum and a count, which the ranks add up. The mean therefore depends neither on how the tensor is
sharded, padded or replicated, nor on the order of summation. It takes one pass over the memory, on the tensor's device.

Frameworks cast between float32 and either 16-bit type when they save or load. So there is one mean for each type, and
one of them must match.

A fingerprint misses changes below that precision, permutations within a tensor, and tensor subclasses such as
torchao's.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping

import torch

from slurm_ft.train.patches.deepspeed import unpadded_partition
from slurm_ft.train.state.shards import local, parameters_of
from slurm_ft.train.state.tensor_bytes import as_bytes, is_plain

Fingerprint = dict[str, list[int]]
"""For each tensor, the sum and the count for each of PRECISIONS. It can be stored as JSON."""
PRECISIONS = (torch.bfloat16, torch.float16)
CHUNK_ELEMENTS = 1 << 24
"""Bounds the temporary memory."""
ROW_WORDS = 1021
"""A prime, so that the rows of a checksum do not line up with those of a tensor."""


def named_tensors(
    modules: Iterable[torch.nn.Module], optimizers: Iterable[torch.optim.Optimizer] = ()
) -> dict[str, torch.Tensor]:
    """Returns all parameters, frozen or not, and the optimizers' state. Buffers may differ between ranks."""
    tensors: dict[str, torch.Tensor] = {}
    for index, module in enumerate(modules):
        tensors |= {f"model.{index}.{name}": parameter for name, parameter in module.named_parameters()}
    for index, optimizer in enumerate(optimizers):
        for number, parameter in enumerate(parameters_of(optimizer)):
            state = optimizer.state.get(parameter, {})
            tensors |= {f"optimizer.{index}.{number}.{key}": v for key, v in state.items() if torch.is_tensor(v)}
    return tensors


def readable_shards(tensors: Mapping[str, torch.Tensor]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields this rank's shards by name. It omits sparse, offloaded and quantized tensor subclasses."""
    for name, tensor in tensors.items():
        if torch.nn.parameter.is_lazy(tensor):
            continue
        with torch.no_grad():
            shard = local(unpadded_partition(tensor)).detach()
        if is_plain(shard) and not shard.is_meta and not _is_freed(shard):
            yield name, shard


def of_rank(tensors: Mapping[str, torch.Tensor]) -> Fingerprint:
    """Returns the fingerprint of this rank's readable shards."""
    sums = {name: _sums(shard) for name, shard in readable_shards(tensors)}
    return {name: values.tolist() for name, values in sums.items()}  # waits for the device only now


def checksum(shard: torch.Tensor) -> int:
    """Returns a checksum of a tensor that, unlike a fingerprint, depends on every bit.

    The device adds up rows of words, so little reaches the host.
    """
    data = as_bytes(shard)
    if data.storage_offset() % torch.int64.itemsize:
        data = data.clone()
    whole = data.numel() - data.numel() % (ROW_WORDS * torch.int64.itemsize)
    sums = data[:whole].view(torch.int64).view(-1, ROW_WORDS).sum(dim=0)
    return zlib.crc32(torch.cat([as_bytes(sums), data[whole:]]).cpu().numpy().tobytes())


def _is_freed(tensor: torch.Tensor) -> bool:
    """Returns whether a program has offloaded a tensor by resizing its storage. Reading it would crash the process."""
    return bool(tensor.numel()) and not tensor.untyped_storage().nbytes()


def _sums(tensor: torch.Tensor) -> torch.Tensor:
    values = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    total = torch.zeros(2 * len(PRECISIONS), dtype=torch.int64, device=tensor.device)
    for chunk in values.reshape(-1).split(CHUNK_ELEMENTS):
        # Adding zero turns -0.0 into 0.0.
        patterns = [(chunk.to(precision) + 0).view(torch.int16) for precision in PRECISIONS]
        total += torch.stack([x for bits in patterns for x in (bits.sum(dtype=torch.int64), bits.count_nonzero())])
    return total


def combine(ranks: Iterable[Fingerprint]) -> Fingerprint:
    """Returns the fingerprint of a replica, given those of its ranks."""
    total: Fingerprint = {}
    for fingerprint in ranks:
        for name, values in fingerprint.items():
            total[name] = [a + b for a, b in zip(values, total.get(name, [0] * len(values)), strict=True)]
    return total


def differences(saved: Fingerprint, loaded: Fingerprint) -> list[str]:
    """Returns the names of the tensors that were saved, and are now missing or different.

    Wrappers such as torch.compile change the names of a model's parameters, but not their number or order.
    """
    saved_weights = [name for name in saved if name.startswith("model.")]
    loaded_weights = [name for name in loaded if name.startswith("model.")]
    new_names = {}
    if len(saved_weights) == len(loaded_weights) and set(saved_weights) != set(loaded_weights):
        new_names = dict(zip(saved_weights, loaded_weights, strict=True))
    missing = [0] * 2 * len(PRECISIONS)
    differing = []
    for name, values in saved.items():
        new_name = new_names.get(name, name)
        if not _match(values, loaded.get(new_name, missing)):
            differing.append(name)
    return differing


def _match(saved: list[int], loaded: list[int]) -> bool:
    """Returns whether the fingerprints of two tensors have the same mean in bfloat16, or else in float16."""
    if _have_same_mean(saved[:2], loaded[:2]):
        return True
    # Values that are too small for float16, such as Adam's second moments, all round to zero there.
    underflows = saved[3] == 0
    return not underflows and _have_same_mean(saved[2:], loaded[2:])


def _have_same_mean(first: list[int], second: list[int]) -> bool:
    """Compares two means, each given as a sum and a count, without dividing."""
    total, count = first
    other_total, other_count = second
    if count == 0 or other_count == 0:
        return count == other_count
    return total * other_count == other_total * count


def describe(names: list[str]) -> str:
    """Names the first of the differing tensors for a message."""
    kind, _, name = names[0].split(".", 2)
    first = f"the weight {name}" if kind == "model" else f"the optimizer's {name.partition('.')[2]}"
    return first if len(names) == 1 else f"{first} and {len(names) - 1} more tensors"
