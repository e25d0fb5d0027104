"""Assigns CPUs to ranks, preferring those close to each rank's GPU."""

from __future__ import annotations

from collections.abc import Sequence


def rank_cpus(
    available: Sequence[int],
    devices: Sequence[int | None],
    cpus_of_gpu: Sequence[frozenset[int]],
    numbers: Sequence[int] | None = None,
) -> list[frozenset[int]]:
    """Returns the CPUs of each rank: those close to its GPU according to the site's settings.

    Falls back to an even split if the topology is uncertain, because a wrong binding is worse than an arbitrary one.

    Args:
        available: The job step's CPUs.
        devices: Each rank's GPU, as an index into the job step's GPUs.
        cpus_of_gpu: The CPUs close to each physical GPU.
        numbers: The physical number of each of the job step's GPUs, from `gpu_numbers`.
    """
    even = split_cpus(available, len(devices))
    if not cpus_of_gpu or numbers is None:
        return even
    rank_gpus: list[int] = []
    for device in devices:
        if device is None or device >= len(numbers) or numbers[device] >= len(cpus_of_gpu):
            return even
        rank_gpus.append(numbers[device])
    result = []
    for rank, gpu in enumerate(rank_gpus):
        near = sorted(cpus_of_gpu[gpu] & frozenset(available))
        if not near:
            return even
        sharers = [other for other, other_gpu in enumerate(rank_gpus) if other_gpu == gpu]
        result.append(split_cpus(near, len(sharers))[sharers.index(rank)])
    return result


def gpu_numbers(mask: Sequence[str] | None, on_host: int, mapped: int) -> list[int] | None:
    """Returns the physical numbers of the job step's GPUs, or None if they cannot be determined.

    Args:
        mask: The devices in the job step's visibility mask, or None if it has no mask.
        on_host: The number of GPUs that the kernel exposes.
        mapped: The number of GPUs in the site's `gpu_cpus` setting.
    """
    if mask is None:
        return list(range(mapped)) if on_host == mapped else None
    if not all(entry.isdigit() for entry in mask):
        return list(range(mapped)) if len(mask) == mapped else None
    numbers = [int(entry) for entry in mask]
    # The mask holds physical numbers if it lists all GPUs, if no cgroup hides any, or if its numbers are too high to
    # have been renumbered from 0.
    if len(numbers) == mapped or on_host == mapped or (numbers and max(numbers) >= len(numbers)):
        return numbers
    return None


def split_cpus(cpus: Sequence[int], parts: int) -> list[frozenset[int]]:
    """Splits CPUs into contiguous groups of nearly equal size. With fewer CPUs than groups, each gets all of them."""
    ordered = sorted(cpus)
    if len(ordered) < parts:
        return [frozenset(ordered)] * parts
    share, rest = divmod(len(ordered), parts)
    result, start = [], 0
    for part in range(parts):
        end = start + share + (part < rest)
        result.append(frozenset(ordered[start:end]))
        start = end
    return result
